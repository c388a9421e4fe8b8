//! A real Prometheus, and the checks of the shipped rules and dashboard against what it has scraped.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_harness::Process;
use holdfast_harness::ports::Port;
use holdfast_harness::wait::eventually_blocking;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{items, read, repository, run, text};

pub const RULES: &str = "deploy/monitoring/alerts.yml";
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Prometheus {
    process: Process,
    port: Port,
    started_at: u64,
    _dir: TempDir,
}

impl Prometheus {
    /// Scrapes `targets` and evaluates `rules` every second.
    pub fn start(targets: &[String], rules: &str) -> Prometheus {
        let dir = TempDir::new().expect("a directory");
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "holdfast", "static_configs": [{"targets": targets}]}],
        });
        fs::write(dir.path().join("prometheus.yml"), config.to_string()).expect("written");
        fs::write(dir.path().join("rules.yml"), rules).expect("written");
        Prometheus::start_in(dir)
    }

    /// Runs with the `prometheus.yml` of `dir`.
    pub fn start_in(dir: TempDir) -> Prometheus {
        let port = Port::reserve();
        let mut command = Command::new("prometheus");
        command
            .current_dir(&dir)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{}", port.number()));
        let process = Process::spawn(command, &dir.path().join("log"));
        let process = process.expect("prometheus runs: `.ci/run operations` installs it");
        let prometheus = Prometheus { process, port, started_at: now(), _dir: dir };
        eventually_blocking(TIMEOUT, "Prometheus is ready", || {
            assert_eq!(prometheus.process.exit(), None, "{}", prometheus.process.log());
            prometheus.get("/-/ready").ok().filter(|page| page.contains("is Ready"))
        });
        prometheus
    }

    /// The names of all alerts that have fired so far.
    pub fn fired(&self) -> BTreeSet<String> {
        let series = self.query(r#"max_over_time(ALERTS{alertstate="firing"}[1h])"#);
        items(&series)
            .iter()
            .map(|series| text(&series["metric"]["alertname"]).to_owned())
            .collect()
    }

    pub fn wait_until_firing(&self, alert: &str) {
        self.wait_for(&format!(r#"ALERTS{{alertname="{alert}", alertstate="firing"}}"#));
    }

    pub fn wait_until_resolved(&self, alert: &str) {
        self.wait_for(&format!(r#"absent(ALERTS{{alertname="{alert}"}})"#));
    }

    /// Waits until `query` has a result.
    pub fn wait_for(&self, query: &str) {
        eventually_blocking(TIMEOUT, query, || {
            std::thread::sleep(Duration::from_millis(250));
            items(&self.query(query)).first().map(|_| ())
        });
    }

    /// Every rule was evaluated without an error, and reads only metrics that members have reported.
    pub fn check_rules(&self) {
        let groups = self.call("rules", &[]);
        let rules = items(&groups["groups"]).iter().flat_map(|group| items(&group["rules"]));
        assert_eq!(rules.clone().count(), read(RULES).matches("- alert: ").count());
        for rule in rules {
            assert_eq!(rule["health"], "ok", "{rule}");
            self.check_metrics(text(&rule["query"]));
        }
    }

    /// Every query of the dashboard reads only metrics that members have reported, and has had something to show.
    pub fn check_dashboard(&self) {
        let dashboard = read("deploy/monitoring/dashboard.json");
        let variables = [("$job", "holdfast"), ("$namespace", ".*"), ("$__rate_interval", "10s")];
        let dashboard =
            variables.iter().fold(dashboard, |all, (name, value)| all.replace(name, value));
        let dashboard: Value = serde_json::from_str(&dashboard).expect("JSON");
        let targets = items(&dashboard["panels"]).iter().flat_map(|panel| items(&panel["targets"]));
        let mut queries: Vec<&str> = targets.map(|target| text(&target["expr"])).collect();
        assert!(!queries.is_empty());
        for variable in items(&dashboard["templating"]["list"]) {
            let arguments = text(&variable["query"]).strip_prefix("label_values(");
            queries.extend(arguments.and_then(|both| Some(both.rsplit_once(',')?.0)));
        }
        let (start, end) = (self.started_at.to_string(), now().to_string());
        for query in queries {
            self.check_metrics(query);
            let range = [("query", query), ("start", &start), ("end", &end), ("step", "1")];
            let result = self.call("query_range", &range);
            let mut samples = items(&result["result"]).iter().flat_map(|it| items(&it["values"]));
            assert!(samples.any(|sample| sample[1] != "NaN"), "{query} never shows a value");
        }
    }

    fn check_metrics(&self, query: &str) {
        let known = self.call("label/__name__/values", &[]);
        let named = metric_names(query);
        assert!(!named.is_empty(), "{query} names no metric");
        for name in named {
            assert!(items(&known).contains(&json!(name)), "no member reports {name}: {query}");
        }
    }

    pub fn query(&self, query: &str) -> Value {
        self.call("query", &[("query", query)])["result"].take()
    }

    fn call(&self, method: &str, parameters: &[(&str, &str)]) -> Value {
        let mut path = format!("/api/v1/{method}?");
        for (name, value) in parameters {
            write!(path, "&{name}=").expect("written");
            value.bytes().for_each(|byte| write!(path, "%{byte:02x}").expect("written"));
        }
        let page = self.get(&path).expect("Prometheus answers");
        let (_, body) = page.split_once("\r\n\r\n").expect("a body");
        let mut answer: Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(answer["status"], "success", "{parameters:?}: {answer}");
        answer["data"].take()
    }

    fn get(&self, path: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port.number()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
}

/// The words of a query that are no keyword, function, label or number.
fn metric_names(query: &str) -> Vec<&str> {
    const BEFORE_LABELS: [&str; 5] = ["by", "without", "on", "ignoring", "group_left"];
    const OPERATORS: [&str; 8] = ["and", "or", "unless", "offset", "sum", "min", "max", "count"];
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let (mut names, mut rest) = (Vec::new(), query);
    while let Some(start) = rest.find(|character| is_word(character) || character == '{') {
        rest = &rest[start..];
        let (word, after) = rest.split_at(rest.find(|it| !is_word(it)).unwrap_or(rest.len()));
        let is_call = after.trim_start().starts_with('(');
        let is_keyword = BEFORE_LABELS.contains(&word) || OPERATORS.contains(&word);
        rest = match word {
            "" => after.split_once('}').expect("closed").1,
            _ if is_call && BEFORE_LABELS.contains(&word) => {
                after.split_once(')').expect("closed").1
            }
            _ => after,
        };
        if word.starts_with(char::is_alphabetic) && !is_call && !is_keyword {
            names.push(word);
        }
    }
    names
}

#[test]
fn the_check_of_a_query_finds_each_metric_in_it() {
    let query = r#"max by (job) (rate(a_b{c="d"}[5m])) > 0.8 or (up unless on (e) group_left f offset 5m) - time()"#;
    assert_eq!(metric_names(query), ["a_b", "up", "f"]);
}

#[test]
fn each_alert_names_a_section_of_the_manual() {
    let manual = read("docs/recovery.md");
    let headings = manual.lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: Vec<String> = headings.map(|it| it.to_lowercase().replace(' ', "-")).collect();
    for alert in read(RULES).split("- alert: ").skip(1) {
        let link =
            alert.lines().find_map(|it| it.trim().strip_prefix("runbook: docs/recovery.md#"));
        assert!(anchors.iter().any(|anchor| Some(anchor.as_str()) == link), "{alert}");
    }
}

#[test]
#[ignore = "needs prometheus"]
fn the_alerts_fire_on_recorded_series() {
    let tests = repository("deploy/monitoring/alerts.test.yml");
    run(Command::new("promtool").args(["check", "rules", "--lint-fatal"]).arg(repository(RULES)));
    run(Command::new("promtool").args(["test", "rules"]).arg(tests));
}
