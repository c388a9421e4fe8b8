//! Loads YAML as a tree of texts, with aliases and merge keys expanded.
//!
//! A setting's type depends on its name, so the tree does not decide it: the token `1e5` and the name `1.10` stay as
//! they were written. The limits apply to the expanded tree, and are checked while it is built.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy, Spanned, UserMessageFormatter};

/// etcd's sample file has about 130 names and values, in 3 levels.
const MAX_NODES: usize = 50_000;
const MAX_DEPTH: usize = 16;
const MAX_TEXT_BYTES: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Yaml {
    Null,
    Text(String),
    List(Vec<Yaml>),
    /// In the order of the file, with repeated keys.
    Map(Vec<(Yaml, Yaml)>),
}

impl Yaml {
    /// Whether this is one of the forms in which templates write that there is no value.
    pub fn is_empty(&self) -> bool {
        match self {
            Yaml::Null => true,
            Yaml::Text(text) => text.is_empty(),
            Yaml::List(items) => items.is_empty(),
            Yaml::Map(entries) => entries.is_empty(),
        }
    }
}

/// Returns the documents in `text` that are not null.
///
/// # Errors
///
/// What is wrong with the text, and where.
pub(super) fn documents(text: &str) -> Result<Vec<Yaml>, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: MAX_NODES,
            max_depth: MAX_DEPTH,
            max_total_scalar_bytes: MAX_TEXT_BYTES,
            max_recorded_anchor_events: 2 * MAX_NODES,
            max_recorded_anchor_bytes: MAX_TEXT_BYTES,
            enforce_alias_anchor_ratio: false,
        },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        strict_booleans: true,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        with_snippet: false,
    };
    let source = normalize_separators(text);
    let documents: Vec<Spanned<Node>> = serde_saphyr::from_multiple_with_options(&source, options)
        .map_err(|error| explain(&error, text))?;
    Ok(documents.into_iter().map(|document| resolve(document, &source)).collect())
}

fn explain(error: &serde_saphyr::Error, text: &str) -> String {
    let is_tabbed = |line: &str| line.trim_start_matches(' ').starts_with('\t');
    match (error.budget_breach(), text.lines().position(is_tabbed)) {
        (Some(BudgetBreach::Depth { .. }), _) => {
            format!("it is nested more than {MAX_DEPTH} levels deep; keep only the settings in it")
        }
        (Some(_), _) => format!(
            "it is too large once its aliases are expanded; keep it within {MAX_NODES} names and values, and \
             {MAX_TEXT_BYTES} bytes"
        ),
        (None, Some(line)) => format!("line {} is indented with a tab; use spaces", line + 1),
        (None, None) => error.render_with_formatter(&UserMessageFormatter),
    }
}

/// Replaces a tab or a no-break space between a name and its value by a space. The no-break space comes from
/// copied web pages and looks like a space.
fn normalize_separators(text: &str) -> String {
    let is_name = |part: &str| {
        part.trim_start().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // The parser skips a byte order mark, and then its offsets would not be those of this text.
    let lines = text.trim_start_matches('\u{FEFF}').split_inclusive('\n');
    let lines = lines.map(|line| match line.split_once(':') {
        Some((name, value)) if is_name(name) && value.starts_with(['\t', '\u{A0}']) => {
            format!("{name}: {}", value.trim_start_matches(['\t', '\u{A0}']))
        }
        _ => line.to_owned(),
    });
    lines.collect()
}

/// An integer of YAML 1.2 in decimal digits, and any other number as it was written. Names and tokens determine
/// directories and ids, so this must not change between releases.
fn number_text(written: &str) -> String {
    let integer = match written.split_at_checked(2) {
        Some(("0x", digits)) => i64::from_str_radix(digits, 16),
        Some(("0o", digits)) => i64::from_str_radix(digits, 8),
        _ => written.parse(),
    };
    integer.map_or_else(|_| written.to_owned(), |integer| integer.to_string())
}

/// A node as the parser delivers it.
enum Node {
    Null,
    Text(String),
    /// Its value is in the source.
    Number,
    List(Vec<Spanned<Node>>),
    Map(Vec<(Spanned<Node>, Spanned<Node>)>),
}

/// Takes the text of numbers from `source`.
fn resolve(node: Spanned<Node>, source: &str) -> Yaml {
    let child = |node| resolve(node, source);
    match node.value {
        Node::Null => Yaml::Null,
        Node::Text(text) => Yaml::Text(text),
        Node::Number => {
            let span = node.defined.span();
            let (at, bytes) = span.byte_offset().zip(span.byte_len()).expect("a text has offsets");
            let written = &source[at as usize..(at + bytes) as usize];
            // A tag such as `!!int` makes a number of a quoted text.
            Yaml::Text(number_text(written.trim_matches(['"', '\'']).trim()))
        }
        Node::List(items) => Yaml::List(items.into_iter().map(child).collect()),
        Node::Map(entries) => {
            Yaml::Map(entries.into_iter().map(|(key, value)| (child(key), child(value))).collect())
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit_numbers {
    ($($method:ident: $number:ty),*) => {
        $(fn $method<E>(self, _: $number) -> Result<Node, E> {
            Ok(Node::Number)
        })*
    };
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or a section")
    }

    visit_numbers!(visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64);

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, switch: bool) -> Result<Node, E> {
        Ok(Node::Text(switch.to_string()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| items.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        let entries = std::iter::from_fn(|| entries.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Node::Map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_looks_like_a_number_or_a_switch_keeps_its_spelling() {
        for text in ["1.10", "1e5", "12e4567", ".inf", "1_000", "y", "No", "0X1F", "0b1", "1:30"] {
            let file = format!("# größe\n- &a {text}\n- *a\n");
            let expected = Yaml::List([text; 2].map(|it| Yaml::Text(it.into())).into());
            assert_eq!(documents(&file), Ok(vec![expected]));
        }
    }

    #[test]
    fn integers_become_decimal() {
        let expected =
            Yaml::List(["10", "31", "15", "5", "7"].map(|it| Yaml::Text(it.into())).into());
        assert_eq!(documents("[010, 0x1F, 0o17, +5, !!int '7']"), Ok(vec![expected]));
    }

    #[test]
    fn each_limit_is_reached_and_not_exceeded() {
        let nested = |levels| format!("{}a{}", "[".repeat(levels), "]".repeat(levels));
        let nodes = |count: usize| "- a\n".repeat(count - 1);
        let bytes = |bytes: usize| {
            let (copies, rest) = ("- *a\n".repeat(bytes / 4_096 - 1), "b".repeat(bytes % 4_096));
            format!("- &a {}\n{copies}- '{rest}'\n", "a".repeat(4_096))
        };
        for (file, limit, refusal) in [
            (&nested as &dyn Fn(usize) -> String, MAX_DEPTH, "levels deep"),
            (&nodes, MAX_NODES, "too large"),
            (&bytes, MAX_TEXT_BYTES, "too large"),
        ] {
            assert_eq!(documents(&file(limit)).err(), None);
            let error = documents(&file(limit + 1)).err().unwrap_or_default();
            assert!(error.contains(refusal), "{limit}: {error}");
        }
    }

    #[test]
    fn a_small_file_that_expands_without_bounds_is_refused() {
        let levels = |level: fn(usize) -> String| {
            let levels = (0..40).map(|at| format!("a{}: &a{} {}\n", at + 1, at + 1, level(at)));
            format!("a0: &a0 {{k: v}}\n{}", levels.collect::<String>())
        };
        for file in [
            levels(|at| format!("[{}]", format!("*a{at},").repeat(9))),
            levels(|at| format!("{{<<: [{}]}}", format!("*a{at},").repeat(9))),
            levels(|at| format!("[*a{at}]")),
            "&a [*a]".to_owned(),
            "[".repeat(500_000),
            "- ".repeat(500_000),
        ] {
            assert!(documents(&file).is_err(), "{}", &file[..file.len().min(80)]);
        }
    }
}
