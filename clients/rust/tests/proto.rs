//! The messages that are written out in `src/` agree with `proto/`.
//!
//! Both become lines such as `sessionrequest.enter.wants 2 repeated want`, in lower case and without underscores.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[test]
fn every_field_and_value_is_as_in_proto() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let defined: BTreeSet<_> =
        texts(&root.join("../../proto")).iter().flat_map(|it| proto_lines(it)).collect();
    let sources = texts(&root.join("src"));
    let messages = sources.iter().filter(|text| text.contains("#[prost("));
    let written: BTreeSet<_> =
        messages.flat_map(|it| rust_lines(it)).map(in_terms_of_proto).collect();
    assert!(written.contains("sessionrequest.enter.wants 2 repeated want"), "{written:#?}");

    let wrong: Vec<_> = written.difference(&defined).collect();
    assert!(wrong.is_empty(), "not in proto/: {wrong:#?}");
    let is_needed = |line: &&String| ["sessionre", "reason."].iter().any(|it| line.starts_with(it));
    let missing: Vec<_> = defined.difference(&written).filter(is_needed).collect();
    assert!(missing.is_empty(), "not in src/pb/: {missing:#?}");
}

/// The fallback's reduced messages have names of their own, and `()` for a message whose fields they ignore.
fn in_terms_of_proto(line: String) -> String {
    let renamed = [
        ("holdgranted.", "holdresponse.granted."),
        ("holdlost.cause 2 single int32", "holdresponse.lost.cause 2 single cause"),
        ("holdlost.", "holdresponse.lost."),
        ("holdopen.", "holdrequest.open."),
        ("revokerequested.", "holdresponse.revokerequested."),
        ("leaserequest.", "leaserevokerequest."),
        ("leaseresponse.", "leasegrantresponse."),
        ("sessionresponseormove.", "sessionresponse."),
    ];
    let line = renamed
        .iter()
        .find_map(|(own, name)| Some(format!("{name}{}", line.strip_prefix(own)?)))
        .unwrap_or(line);
    let kinds = [
        ("holdrequest.open ", "open"),
        ("holdrequest.ping ", "ping"),
        ("holdresponse.granted ", "granted"),
        ("holdresponse.lost ", "lost"),
        ("holdresponse.notgranted ", "notgranted"),
    ];
    match (kinds.iter().find(|(field, _)| line.starts_with(field)), line.rsplit_once(' ')) {
        (Some((_, kind)), Some((field, _))) => format!("{field} {kind}"),
        _ => line,
    }
}

fn texts(path: &Path) -> Vec<String> {
    if path.is_file() {
        return vec![fs::read_to_string(path).unwrap()];
    }
    fs::read_dir(path).unwrap().flat_map(|entry| texts(&entry.unwrap().path())).collect()
}

type Words = Vec<String>;

/// The words of each statement, with the words before each brace around it.
fn statements(text: &str) -> Vec<(Vec<Words>, Words)> {
    let code: Vec<_> = text.lines().map(|line| line.split("//").next().unwrap()).collect();
    let (mut found, mut blocks, mut statement, mut depth) = (vec![], vec![], String::new(), 0);
    for character in code.join(" ").to_lowercase().replace("r#", "").replace('_', "").chars() {
        depth += i32::from("([".contains(character)) - i32::from(")]".contains(character));
        if depth > 0 || !"{},;".contains(character) {
            statement.push(character);
            continue;
        }
        let words = statement.split(|it: char| !it.is_alphanumeric()).filter(|it| !it.is_empty());
        let words: Words = words.map(str::to_owned).collect();
        statement.clear();
        match character {
            '{' => blocks.push(words),
            '}' => drop(blocks.pop()),
            _ if words.is_empty() || blocks.is_empty() => {}
            _ => found.push((blocks.clone(), words)),
        }
    }
    found
}

/// The names of the blocks. A `oneof` is not part of its fields' path.
fn path(blocks: &[Words]) -> String {
    let named = blocks.iter().filter(|words| !has(words, "oneof"));
    named.filter_map(|words| words.last().cloned()).collect::<Vec<_>>().join(".")
}

fn has(words: &[String], word: &str) -> bool {
    words.iter().any(|it| it == word)
}

fn label(words: &[String]) -> &'static str {
    if has(words, "repeated") { "repeated" } else { "single" }
}

fn proto_lines(text: &str) -> Vec<String> {
    let lines = statements(text).into_iter().filter_map(|(blocks, words)| match &words[..] {
        [name, number] => {
            let prefix = blocks.last()?.last()?;
            let name = name.strip_prefix(prefix).unwrap_or(name);
            Some(format!("{}.{name} {number}", path(&blocks)))
        }
        [.., kind, name, tag] => {
            Some(format!("{}.{name} {tag} {} {kind}", path(&blocks), label(&words)))
        }
        _ => None,
    });
    lines.collect()
}

fn rust_lines(text: &str) -> Vec<String> {
    let lines = statements(text).into_iter().filter_map(|(blocks, words)| {
        if let ([name, number], true) = (&words[..], has(blocks.last()?, "enumeration")) {
            return Some(format!("{}.{name} {number}", path(&blocks)));
        }
        // `prost KIND ... tag NUMBER`, and then the field or the variant.
        let (attribute, rest) = words.split_at(words.iter().position(|it| it == "tag")?);
        let name = rest[2..].iter().find(|it| *it != "pub")?;
        let kind = match attribute.get(1)?.as_str() {
            "message" => rest.last()?,
            "enumeration" => attribute.iter().rfind(|it| *it != "repeated")?,
            _ => &attribute[1],
        };
        Some(format!("{}.{name} {} {} {kind}", path(&blocks), rest[1], label(attribute)))
    });
    lines.collect()
}
