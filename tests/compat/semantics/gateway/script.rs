//! The language of the scripts.
//!
//! ```text
//! # What is protected.
//! flags: --cors=http://a.example:81
//!
//! POST /v3/kv/range {"key":"Zm9v"}
//! + Authorization: $token
//!     401 www-authenticate=etcdserver: invalid auth token
//!     {"code":16,"message":"etcdserver: invalid auth token"}
//! ```
//!
//! `+` introduces a header. `+ lines: 2` disconnects after two lines of an endless stream. An
//! answer consists of its status, any unusual headers, and its body. Where Holdfast differs on
//! purpose, its own answer follows the line `holdfast:`.

use std::fs;
use std::path::{Path, PathBuf};

const INDENT: &str = "    ";
const OURS: &str = "holdfast:";

#[derive(Debug)]
pub struct Script {
    path: PathBuf,
    /// Up to the first step.
    head: String,
    pub flags: Vec<String>,
    pub steps: Vec<Step>,
}

#[derive(Debug, Default)]
pub struct Step {
    /// As it is written, comments in front of it included.
    text: String,
    pub method: String,
    pub path: String,
    pub body: String,
    pub headers: Vec<(String, String)>,
    /// After how many lines the client disconnects.
    pub lines: Option<usize>,
    pub answer: Vec<String>,
    pub ours: Vec<String>,
}

impl Step {
    pub fn of_holdfast(&self) -> &Vec<String> {
        if self.ours.is_empty() { &self.answer } else { &self.ours }
    }
}

/// All scripts, or those whose name contains the value of `HOLDFAST_SCRIPT`.
pub fn all() -> Vec<Script> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/gateway");
    let files = fs::read_dir(folder).expect("the scripts exist");
    let mut paths: Vec<PathBuf> = files.map(|file| file.expect("a name").path()).collect();
    paths.sort();
    let wanted = std::env::var("HOLDFAST_SCRIPT").unwrap_or_default();
    paths.retain(|path| path.to_string_lossy().contains(&wanted));
    paths.into_iter().map(Script::read).collect()
}

impl Script {
    fn read(path: PathBuf) -> Script {
        let text = fs::read_to_string(&path).expect("a script can be read");
        let mut script = Script { path, head: String::new(), flags: Vec::new(), steps: Vec::new() };
        // Comments and empty lines belong to the following step.
        let mut before = String::new();
        let mut is_ours = false;
        for line in text.lines() {
            if let Some(answer) = line.strip_prefix(INDENT) {
                let step = script.steps.last_mut().expect("an answer follows a request");
                match answer {
                    OURS => is_ours = true,
                    _ if is_ours => step.ours.push(answer.to_owned()),
                    _ => step.answer.push(answer.to_owned()),
                }
                continue;
            }
            if let Some(flags) = line.strip_prefix("flags: ") {
                script.flags = flags.split(' ').map(str::to_owned).collect();
                script.head = std::mem::take(&mut before) + line + "\n";
            } else if let Some(header) = line.strip_prefix("+ ") {
                let step = script.steps.last_mut().expect("a header follows a request");
                let (name, value) = header.split_once(": ").expect("NAME: VALUE");
                match name {
                    "lines" => step.lines = Some(value.parse().expect("a number")),
                    _ => step.headers.push((name.to_owned(), value.to_owned())),
                }
                step.text += &format!("{line}\n");
            } else if line.is_empty() || line.starts_with('#') {
                before += &format!("{line}\n");
            } else {
                let mut words = line.splitn(3, ' ');
                let mut word = || words.next().unwrap_or_default().to_owned();
                let (method, path, body) = (word(), word(), word());
                let text = std::mem::take(&mut before) + line + "\n";
                script.steps.push(Step { text, method, path, body, ..Step::default() });
                is_ours = false;
            }
        }
        assert!(!script.steps.is_empty(), "{} asks nothing", script.path.display());
        script
    }

    /// Describes the steps whose answer differs from what `expected` returns.
    pub fn differences(
        &self,
        found: &[Vec<String>],
        expected: impl Fn(&Step) -> &Vec<String>,
    ) -> Vec<String> {
        let name = self.path.file_name().expect("a file").to_string_lossy();
        let steps = self.steps.iter().zip(found).filter(|(step, found)| expected(step) != *found);
        steps
            .map(|(step, found)| {
                let lines = |sign: &str, lines: &[String]| {
                    lines.iter().map(|line| format!("{sign} {line}\n")).collect::<String>()
                };
                let expected = lines("-", expected(step));
                format!("{name}: {}\n{expected}{}", step.text.trim(), lines("+", found))
            })
            .collect()
    }

    /// Rewrites the file with `found` in the `place` of each step.
    pub fn record(
        &mut self,
        found: Vec<Vec<String>>,
        place: impl Fn(&mut Step) -> &mut Vec<String>,
    ) {
        let mut text = self.head.clone();
        for (step, found) in self.steps.iter_mut().zip(found) {
            *place(step) = found;
            text += &step.text;
            let differs = !step.ours.is_empty() && step.ours != step.answer;
            let ours = [OURS.to_owned()];
            let ours = ours.iter().chain(&step.ours).filter(|_| differs);
            for line in step.answer.iter().chain(ours) {
                text += &format!("{INDENT}{line}\n");
            }
        }
        fs::write(&self.path, text).expect("a script can be written");
    }
}
