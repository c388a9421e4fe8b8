//! Keeps `src/` as `docs/internals/architecture.md` describes it: which module may name which, where a
//! dependency may be named at all, and how a file opens and ends. Documents refer only to files and headings that
//! exist, and the manual links each source file that it names.
//!
//! The checks read text. They look at code without its comments and strings, and most of them leave
//! tests out. If one prevents a better design, change both together.

mod commands;
mod defects;
mod dependencies;
mod files;
mod purity;
mod releases;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use files::collect_files;

/// The crates in `src/`, from the bottom up. Each may use only those before it.
const CRATES: [&str; 17] = [
    "common",
    "messages",
    "base",
    "fairness",
    "sled_store",
    "mvcc",
    "state_machine",
    "watch",
    "raft",
    "forwarding",
    "node",
    "backup",
    "grpc",
    "etcd_api",
    "lock",
    "election",
    "server",
];

/// The order within the crates that have several parts, from the bottom up: a module names itself and what is in an
/// earlier row.
const LAYERS: [(&str, &[&[&str]]); 4] = [
    ("messages", &[&["codec", "pb"], &["reason"]]),
    (
        "base",
        &[
            &["golden", "mutant", "stream", "sync", "thread", "thread_safe", "types"],
            &["blocking", "clock", "encoding", "memory", "metrics", "vfs"],
            &["random"],
            &["fuzz"],
        ],
    ),
    ("fairness", &[&["payer", "token_bucket"], &["budget"], &["fair"]]),
    ("server", &[&["api"], &["telemetry", "tls"], &["config"], &["process"]]),
];

/// Words that may be used in some places only.
struct Confined {
    words: &'static [&'static str],
    /// Files, or folders with a slash at the end, below `src/`.
    places: &'static [&'static str],
    reason: &'static str,
}

const CONFINED: [Confined; 4] = [
    Confined {
        words: &["openraft::"],
        places: &["raft/", "forwarding/", "node/"],
        reason: "openraft's API changes with nearly every release: wrap what is needed in raft/",
    },
    Confined {
        words: &["sled::"],
        places: &[
            "sled_store/sled.rs",
            "sled_store/sled/",
            "sled_store/lib.rs",
            "sled_store/migration/tests.rs",
            "node/recovery_tests/",
        ],
        reason: "the engine is replaceable: use holdfast_sled_store::Engine",
    },
    Confined {
        words: &[
            "etcdserverpb::",
            "mvccpb::",
            "authpb::",
            "v3lockpb::",
            "v3electionpb::",
            "holdfastpb::",
        ],
        places: &[
            "cli/",
            "messages/",
            "node/report.rs",
            "grpc/",
            "etcd_api/",
            "lock/etcd/service.rs",
            "lock/inspect/convert.rs",
            "lock/inspect/journal.rs",
            "lock/inspect/service.rs",
            "lock/jobs/attempts.rs",
            "lock/jobs/service.rs",
            "lock/service.rs",
            "lock/session/channels/",
            "lock/session/losses.rs",
            "lock/session/stream/",
            "lock/status.rs",
            "lock/http/",
            "election/etcd_service.rs",
            "election/service.rs",
            "server/api/",
            "server/process/registry.rs",
            "state_machine/status.rs",
            "fairness/budget/status.rs",
        ],
        reason: "the public protobuf types stop at the services, which turn them into checked types",
    },
    Confined {
        words: &["prost::", "pb::"],
        places: &[
            "cli/",
            "messages/",
            "state_machine/status.rs",
            "fairness/budget/status.rs",
            "raft/",
            "backup/etcd/",
            "lock/etcd/peer_service.rs",
            "node/membership/service.rs",
            "forwarding/proposals/forward.rs",
            "node/forward_service.rs",
            "node/report.rs",
            "sled_store/blocks.rs",
            "grpc/",
            "etcd_api/",
            "lock/etcd/service.rs",
            "lock/inspect/convert.rs",
            "lock/inspect/journal.rs",
            "lock/inspect/service.rs",
            "lock/jobs/attempts.rs",
            "lock/jobs/service.rs",
            "lock/service.rs",
            "lock/session/channels/",
            "lock/session/losses.rs",
            "lock/session/stream/",
            "lock/status.rs",
            "lock/http/",
            "election/etcd_service.rs",
            "election/service.rs",
            "server/api/",
            "server/process/registry.rs",
            "server/process/peer_routes.rs",
        ],
        reason: "protobuf is for the wire: between members it stops where messages are decoded",
    },
];

const LONGEST_FILE_LINES: usize = 800;

#[test]
fn modules_name_only_what_lies_below_them() {
    report(check_sources(|file, found| {
        let Some((_, rows)) = LAYERS.iter().find(|(name, _)| *name == file.folder()) else {
            return;
        };
        let layer = |module: &str| rows.iter().position(|row| row.contains(&module));
        let Some(own) = layer(file.module()) else {
            if file.module() != "lib" {
                found.push(
                    file.at(1, "is in no layer: add its module to LAYERS in tests/tidy/main.rs"),
                );
            }
            return;
        };
        for (line, target) in crate_paths(&file.code) {
            let Some(theirs) = layer(&target) else { continue };
            if target != file.module() && theirs >= own {
                let text = format!("names crate::{target}, which does not lie below it");
                found.push(file.at(line, &text));
            }
        }
    }));
}

#[test]
fn dependencies_are_named_only_where_they_belong() {
    report(check_sources(|file, found| {
        for Confined { words, places, reason } in &CONFINED {
            let at_home = places.iter().any(|place| {
                file.path == *place || (place.ends_with('/') && file.path.starts_with(place))
            });
            for word in words.iter().filter(|_| !at_home) {
                for line in lines_naming(&file.code, word) {
                    found.push(file.at(line, &format!("names {word} - {reason}")));
                }
            }
        }
    }));
}

#[test]
fn files_say_what_they_are_for_and_are_short() {
    report(check_sources(|file, found| {
        if !file.text.starts_with("//!") {
            found.push(file.at(1, "does not open with a //! header that says what it is for"));
        }
        let lines = file.text.lines().count();
        if lines > LONGEST_FILE_LINES {
            let text = format!("has {lines} lines, {LONGEST_FILE_LINES} are the limit: split it");
            found.push(file.at(lines, &text));
        }
    }));
}

#[test]
fn documents_refer_to_files_and_headings_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = vec![root.join("README.md"), root.join("CHANGELOG.md")];
    for folder in ["benches", "clients", "deploy", "docs", "proto", "src", "tests"] {
        collect_files(&root.join(folder), &mut files);
    }
    let mut found = Vec::new();
    for document in files.iter().filter(|file| file.extension().is_some_and(|it| it == "md")) {
        let name = document.strip_prefix(root).unwrap().display();
        let text = without_code_blocks(&fs::read_to_string(document).unwrap());
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => document.clone(),
                _ => document.with_file_name(path),
            };
            let leads_somewhere = link.contains("://")
                || target.exists() && (heading.is_empty() || anchors(&target).contains(heading));
            if !leads_somewhere {
                found.push(format!("{name}: the link {link} leads nowhere"));
            }
        }
        for word in text.split('`').skip(1).step_by(2).filter(|word| word.ends_with(".rs")) {
            if !files.iter().any(|file| file.ends_with(word)) {
                found.push(format!("{name}: there is no file {word}"));
            }
        }
    }
    report(found);
}

#[test]
fn the_manual_links_the_source_files_that_it_names() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut documents = vec![root.join("README.md")];
    collect_files(&root.join("docs"), &mut documents);
    documents.retain(|file| file.extension().is_some_and(|it| it == "md"));
    let mut found = Vec::new();
    for document in &documents {
        let name = document.strip_prefix(root).unwrap().display();
        for path in unlinked_sources(&fs::read_to_string(document).unwrap()) {
            found.push(format!("{name}: write {path} as a link to that file"));
        }
    }
    report(found);
}

/// The paths of source files that `document` has as inline code, but not as the text of a link.
///
/// A bare name in another language than Rust, such as `app.py`, is a file of the reader.
fn unlinked_sources(document: &str) -> Vec<String> {
    let is_source = |code: &str| match code.rsplit_once('.') {
        _ if code.contains([' ', '*']) || code.starts_with('/') => false,
        Some((_, "rs")) => true,
        Some((stem, "go" | "java" | "js" | "proto" | "py" | "sh" | "ts")) => stem.contains('/'),
        _ => false,
    };
    let text = without_code_blocks(document);
    let parts: Vec<&str> = text.split('`').skip(1).collect();
    // Each pair is a piece of code and the text that follows it.
    let unlinked = parts.as_chunks::<2>().0.iter().filter(|pair| !pair[1].starts_with("]("));
    unlinked.map(|pair| pair[0].to_owned()).filter(|code| is_source(code)).collect()
}

#[test]
fn a_path_to_a_source_file_is_found_unless_it_is_a_link() {
    let document =
        "[`a.rs`](../a.rs), `b.rs`, `app.py`, `python c/d.py`, `e/f.proto`.\n```\n`g.rs`\n```";
    assert_eq!(unlinked_sources(document), ["b.rs", "e/f.proto"]);
}

/// What links may name behind `#`, as GitHub derives it from headings.
fn anchors(document: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(document).unwrap();
    let explicit = text.split("<a id=\"").skip(1).filter_map(|rest| rest.split('"').next());
    let explicit: Vec<String> = explicit.map(str::to_owned).collect();
    let text = without_code_blocks(&text);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let derived = headings.map(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|character| is_word(*character) || *character == '-').collect()
    });
    derived.chain(explicit).collect()
}

fn without_code_blocks(document: &str) -> String {
    document.split("```").step_by(2).collect()
}

struct Source {
    /// Below `src/`, with slashes.
    path: String,
    text: String,
    /// Without comments, strings and tests.
    code: String,
}

impl Source {
    fn new(path: String, text: String) -> Source {
        let is_test = ["/tests.rs", "/tests/", "/testing/"].iter().any(|part| path.contains(part));
        let stripped = without_comments_and_strings(&text);
        let product = stripped.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        let code = if is_test { String::new() } else { product.to_owned() };
        Source { path, text, code }
    }

    /// The first part of the path, which for an inner crate is its name.
    fn folder(&self) -> &str {
        self.path.split('/').next().unwrap_or_default()
    }

    /// The module right below an inner crate's root: `vfs` for `base/vfs/mod.rs`, `clock` for `base/clock.rs`.
    fn module(&self) -> &str {
        self.path.split('/').nth(1).map_or("", |second| second.trim_end_matches(".rs"))
    }

    fn at(&self, line: usize, text: &str) -> String {
        format!("{}:{line}: {text}", self.path)
    }
}

fn check_sources(check: impl Fn(&Source, &mut Vec<String>)) -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths = Vec::new();
    collect_files(&root, &mut paths);
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    paths.sort();
    assert!(!paths.is_empty(), "no sources in {}", root.display());
    let mut found = Vec::new();
    for path in paths {
        let below = path.strip_prefix(&root).expect("it was found below the root");
        let name = below.components().map(|part| part.as_os_str().to_string_lossy());
        let name = name.collect::<Vec<_>>().join("/");
        check(&Source::new(name, fs::read_to_string(&path).unwrap()), &mut found);
    }
    found.iter().map(|finding| format!("src/{finding}")).collect()
}

fn report(found: Vec<String>) {
    assert!(found.is_empty(), "{} findings:\n\n{}\n", found.len(), found.join("\n"));
}

fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The lines, from one, that name `word` as a whole word; a word that is a path's start only where a
/// path starts, so that `storage::sled::` is not the crate `sled::`.
fn lines_naming(code: &str, word: &str) -> Vec<usize> {
    let places = code.match_indices(word).filter(|(at, _)| {
        let (before, after) = (&code[..*at], &code[at + word.len()..]);
        let continues = before.ends_with(is_word)
            || is_crate(word)
                && before.strip_suffix("::").is_some_and(|path| path.ends_with(is_word));
        let goes_on = word.ends_with(is_word) && after.starts_with(is_word);
        !continues && !goes_on
    });
    places.map(|(at, _)| line_of(code, at)).collect()
}

/// A dependency, rather than a module of ours, which is reached through other modules.
fn is_crate(word: &str) -> bool {
    word.ends_with("::") && !word.ends_with("pb::")
}

fn line_of(code: &str, at: usize) -> usize {
    1 + code[..at].matches('\n').count()
}

/// What follows each `crate::`, with its line; for `crate::{a::B, c}` both `a` and `c`.
fn crate_paths(code: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (at, start) in code.match_indices("crate::") {
        if code[..at].ends_with(is_word) {
            continue;
        }
        let rest = &code[at + start.len()..];
        let line = line_of(code, at);
        if let Some(group) = rest.strip_prefix('{') {
            let mut depth = 0_i32;
            let mut item = String::new();
            for character in group.chars() {
                match character {
                    '{' => depth += 1,
                    '}' if depth == 0 => break,
                    '}' => depth -= 1,
                    ',' if depth == 0 => found.push((line, first_word(&std::mem::take(&mut item)))),
                    _ if depth == 0 => item.push(character),
                    _ => {}
                }
            }
            found.push((line, first_word(&item)));
        } else {
            found.push((line, first_word(rest)));
        }
    }
    found
}

fn first_word(text: &str) -> String {
    text.trim_start().chars().take_while(|character| is_word(*character)).collect()
}

/// The same text with comments gone and strings empty, line by line.
fn without_comments_and_strings(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        let skipped = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if let Some(hashes) = raw_string(rest).filter(|_| !code.ends_with(is_word)) {
            let (open, close) = (hashes + 2, format!("\"{}", "#".repeat(hashes)));
            rest[open..].find(&close).map_or(rest.len(), |end| open + end + close.len())
        } else if character == '"' {
            string_bytes(rest)
        } else if rest.starts_with("'\"'") {
            3
        } else if let Some(escape) = rest.strip_prefix("'\\") {
            escape.char_indices().skip(1).find(|(_, c)| *c == '\'').map_or(2, |(at, _)| at + 3)
        } else {
            0
        };
        if skipped == 0 {
            code.push(character);
            rest = &rest[character.len_utf8()..];
        } else {
            code.extend(rest[..skipped].chars().filter(|character| *character == '\n'));
            rest = &rest[skipped..];
        }
    }
    code
}

/// How many hashes the raw string has that begins here.
fn raw_string(text: &str) -> Option<usize> {
    let after = text.strip_prefix('r')?;
    let hashes = after.chars().take_while(|character| *character == '#').count();
    after[hashes..].starts_with('"').then_some(hashes)
}

/// How long the string is that begins here, quotes included.
fn string_bytes(text: &str) -> usize {
    let mut escaped = false;
    for (at, character) in text.char_indices().skip(1) {
        match character {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

#[test]
fn the_checks_see_code_and_not_what_is_written_about_it() {
    let text = "//! uses tokio::\nlet a = \"tokio::\\\"\"; /* tokio:: */\nlet b = r#\"\"tokio::\"#;\n\
                let quote = '\"'; let escape = '\\''; tokio::spawn();\n\
                #[cfg(test)]\nmod tests { use tokio::test; }\n";
    let file = Source::new("state_machine/lib.rs".to_owned(), text.to_owned());
    assert_eq!(lines_naming(&file.code, "tokio::"), [4]);
    assert_eq!(lines_naming("use crate::storage::sled::Sled; use ::sled::Db;", "sled::").len(), 1);
    assert_eq!(lines_naming("crate::pb::etcdserverpb::PutRequest", "pb::").len(), 1);
    assert_eq!(lines_naming("MyHashMap HashMapper HashMap", "HashMap").len(), 1);
}

#[test]
fn grouped_imports_are_taken_apart() {
    let names = |code| crate_paths(code).into_iter().map(|(_, name)| name).collect::<Vec<_>>();
    assert_eq!(
        names("use crate::{api::{kv, lease}, node};\ncrate::raft::x"),
        ["api", "node", "raft"]
    );
    assert_eq!(names("$crate::a; mycrate::b"), ["a"]);
}
