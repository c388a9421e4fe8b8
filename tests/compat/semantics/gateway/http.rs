//! Sends requests over HTTP/1.1, and prints the responses without the parts that vary between runs.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::gateway::script::Step;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The headers of nearly every response.
const USUAL_HEADERS: [(&str, &str); 7] = [
    ("content-type", "application/json"),
    ("access-control-allow-origin", "*"),
    ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
    ("access-control-allow-headers", "accept, content-type, authorization"),
    ("grpc-metadata-content-type", "application/grpc"),
    ("www-authenticate", ""),
    ("allow", ""),
];

/// Fields that differ with each run, or from time to time.
const VOLATILE_FIELDS: [&str; 10] = [
    "raft_term",
    "token",
    "blob",
    "remaining_bytes",
    "hash",
    "dbSize",
    "dbSizeInUse",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
];

/// Numbers with this many digits are ids that a member generated. Those in our requests are short.
const ID_DIGITS: usize = 12;

pub struct Client {
    port: u16,
    /// The token of the last login.
    token: String,
}

#[derive(Default)]
struct Answer {
    status: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    is_complete: bool,
}

impl Client {
    pub fn new(port: u16) -> Client {
        Client { port, token: String::new() }
    }

    /// The status, and each line of the body.
    pub async fn execute(&mut self, step: &Step) -> Vec<String> {
        let mut stream =
            TcpStream::connect(("127.0.0.1", self.port)).await.expect("the member listens");
        let Step { method, path, body, .. } = step;
        let mut request =
            format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n");
        for (name, value) in &step.headers {
            request += &format!("{name}: {}\r\n", value.replace("$token", &self.token));
        }
        request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.expect("it reads");
        let mut received = Vec::new();
        let mut answer = Answer::default();
        let read = async {
            loop {
                let more = stream.read_buf(&mut received).await.expect("the member responds");
                answer = parsed(&received);
                let lines = answer.body.iter().filter(|byte| **byte == b'\n').count();
                if more == 0 || answer.is_complete || step.lines.is_some_and(|most| lines >= most) {
                    return;
                }
            }
        };
        let in_time = tokio::time::timeout(RESPONSE_TIMEOUT, read).await.is_ok();
        let mut shown = vec![self.head(&answer, method)];
        let body = String::from_utf8_lossy(&answer.body).into_owned();
        let lines = body.lines().filter(|line| !line.is_empty());
        shown.extend(lines.take(step.lines.unwrap_or(usize::MAX)).map(|line| self.line(line)));
        if !in_time {
            shown.push("no end".to_owned());
        }
        shown
    }

    fn head(&self, answer: &Answer, method: &str) -> String {
        let mut shown = answer.status.clone();
        for (name, usual) in USUAL_HEADERS {
            let found = answer.headers.iter().find(|(found, _)| found == name);
            let value = found.map_or("", |(_, value)| value.as_str());
            let usual = match name {
                "grpc-metadata-content-type" if answer.status != "200" => "",
                "content-type" | "grpc-metadata-content-type" if method == "OPTIONS" => "",
                _ => usual,
            };
            if value != usual {
                shown += &format!(" {name}={value}");
            }
        }
        shown
    }

    fn line(&mut self, line: &str) -> String {
        // Depending on the build, etcd's errors contain ordinary or non-breaking spaces.
        let mut line = line.replace('\u{a0}', " ");
        if !line.starts_with('{') {
            return line;
        }
        line = without_blanks(&line);
        if let Some((_, rest)) = line.split_once("\"token\":\"") {
            self.token = rest.split('"').next().unwrap_or_default().to_owned();
        }
        for name in VOLATILE_FIELDS {
            line = masked(&line, &format!("\"{name}\":"), |value| value.find([',', '}']));
        }
        line = masked(&line, ":\"", |value| {
            let digits = value.bytes().take_while(u8::is_ascii_digit).count();
            (digits >= ID_DIGITS).then_some(digits)
        });
        line = masked(&line, "http://127.0.0.1:", |port| port.find('"'));
        // The position of an error differs: etcd reports its start, Holdfast its end.
        line = masked(&line, "(line ", |place| place.find(')'));
        for (whole, short) in [
            (r#"{"cluster_id":"_","member_id":"_","revision":"#, "@"),
            (r#"{"cluster_id":"_","member_id":"_","#, "@"),
            (r#","raft_term":_}"#, ""),
            (r#"@"raft_term":_}"#, "@"),
        ] {
            line = line.replace(whole, short);
        }
        line
    }
}

/// JSON without blanks between its tokens, which etcd writes in some builds.
fn without_blanks(json: &str) -> String {
    let (mut inside, mut escaped) = (false, false);
    json.chars()
        .filter(|character| {
            let is_kept = inside || *character != ' ';
            match character {
                _ if escaped => escaped = false,
                '\\' => escaped = inside,
                '"' => inside = !inside,
                _ => {}
            }
            is_kept
        })
        .collect()
}

/// `line` with `_` for what follows each `key`, as far as `end` says.
fn masked(line: &str, key: &str, end: impl Fn(&str) -> Option<usize>) -> String {
    let mut parts = line.split(key);
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        shown += key;
        match end(part) {
            Some(end) => shown += &format!("_{}", &part[end..]),
            None => shown += part,
        }
    }
    shown
}

/// Parses a response that may be incomplete.
fn parsed(received: &[u8]) -> Answer {
    let Some(end) = received.windows(4).position(|four| four == b"\r\n\r\n") else {
        return Answer::default();
    };
    let head = String::from_utf8_lossy(&received[..end]).into_owned();
    let mut body = &received[end + 4..];
    let status = head.split(' ').nth(1).unwrap_or_default().to_owned();
    let fields = head.lines().filter_map(|line| line.split_once(": "));
    let headers: Vec<(String, String)> =
        fields.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let header = |name: &str| headers.iter().find(|(found, _)| found == name);
    if header("transfer-encoding").is_none() {
        let length = header("content-length").map_or(0, |(_, value)| value.parse().unwrap());
        let is_complete = body.len() >= length;
        return Answer { status, body: body.to_vec(), is_complete, headers };
    }
    let mut whole = Vec::new();
    let mut is_complete = false;
    while let Some(end) = body.windows(2).position(|two| two == b"\r\n") {
        let size = str::from_utf8(&body[..end]).expect("a number");
        let size = usize::from_str_radix(size, 16).expect("a number");
        let Some(piece) = body.get(end + 2..end + 2 + size) else { break };
        whole.extend_from_slice(piece);
        is_complete = size == 0;
        body = body.get(end + 2 + size + 2..).unwrap_or_default();
    }
    Answer { status, headers, body: whole, is_complete }
}
