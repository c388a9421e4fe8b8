//! Checks that the replicated state machine depends on nothing but the log.
//!
//! Its hash tables have random seeds, so that a client cannot choose keys that collide. The order of their rows thus
//! differs between members. Each table is a private field in one file, and the few functions that touch it are listed
//! here, so that a new use is examined for a dependence on that order.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::{Source, check_sources, first_word, lines_naming, report};

/// What the replicated state machine does without, so that the same log gives the same state.
const NOT_IN_MACHINE: [&str; 29] = [
    "tokio::",
    "futures::",
    "tracing::",
    "tonic::",
    "prost::",
    "rand::",
    "holdfast_messages::",
    "holdfast_base::clock",
    "holdfast_base::metrics",
    "holdfast_base::vfs",
    "UNIX_EPOCH",
    "std::thread",
    "std::sync::mpsc",
    "std::fs",
    "std::net",
    "std::env",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "HashTable",
    "RandomState",
    "DefaultHasher",
    "hashbrown::",
    "foldhash::",
    // These two return rows in the order of their hashes.
    "unordered",
    "packed_places",
    "async",
    "println!",
];

/// Uses of those words that cannot change a result: the file, the function and the word.
const EXCEPTIONS: [(&str, &str, &str); 5] = [
    // Two tables are built in parallel from the same keys, and the machine waits for both.
    ("mvcc/space.rs", "finish", "std::thread"),
    ("state_machine/table.rs", "unordered", "unordered"),
    ("state_machine/table.rs", "sorted", "unordered"),
    // Only the metrics call it, from outside the machine.
    ("state_machine/locks/queries.rs", "packed_places", "unordered"),
    ("state_machine/locks/queries.rs", "packed_places", "packed_places"),
];

/// What the files of [`HASH_TABLES`] may name.
const HASHING: [&str; 4] = ["HashTable", "RandomState", "hashbrown::", "foldhash::"];

/// A field with a random order.
struct HashTable {
    file: &'static str,
    field: &'static str,
    /// The functions that name the field. Unless a comment says otherwise, they reach rows only by key.
    users: &'static str,
}

const HASH_TABLES: [HashTable; 4] = [
    // `split` moves rows between shards, `sorted_rows` sorts them, and `unordered` is in `NOT_IN_MACHINE`.
    HashTable {
        file: "state_machine/table.rs",
        field: "shards",
        users: "default with_capacity locate split row insert_row get_mut remove unordered sorted_rows",
    },
    HashTable { file: "mvcc/chain.rs", field: "tables", users: "default get add remove" },
    HashTable {
        file: "state_machine/locks/packed_place.rs",
        field: "names",
        users: "pack add release info kind uses_own_api",
    },
    // `request` and `places` return the places of one request in any order, and their callers treat those as a set.
    HashTable {
        file: "state_machine/locks/shares.rs",
        field: "sessions",
        users: "is_empty request places add remove replace",
    },
];

/// The name of the function around `line`, which counts from one.
fn function_at(code: &str, line: usize) -> Option<String> {
    let before: Vec<&str> = code.lines().take(line).collect();
    let mut in_item = before.into_iter().rev().take_while(|line| !line.starts_with('}'));
    in_item.find_map(|line| Some(first_word(line.split_once("fn ")?.1)))
}

#[test]
fn the_machine_is_pure() {
    report(check_sources(|file, found| {
        // The texts of rejections are beside their type, and `apply` does not use them.
        if !["mvcc", "state_machine"].contains(&file.folder()) || file.module() == "status" {
            return;
        }
        let has_table = HASH_TABLES.iter().any(|table| table.file == file.path);
        for word in NOT_IN_MACHINE {
            if has_table && HASHING.contains(&word) {
                continue;
            }
            for line in lines_naming(&file.code, word) {
                let function = function_at(&file.code, line).unwrap_or_default();
                if !EXCEPTIONS.contains(&(file.path.as_str(), function.as_str(), word)) {
                    let text = format!("uses {word}: the machine has only the log to go by");
                    found.push(file.at(line, &text));
                }
            }
        }
    }));
}

#[test]
fn only_examined_functions_touch_a_hash_table() {
    for HashTable { file, field, users } in HASH_TABLES {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(file);
        let code = Source::new(file.to_owned(), fs::read_to_string(path).unwrap()).code;
        let declarations = code.lines().filter(|line| line.contains("HashTable<"));
        let declared: Vec<String> = declarations.map(first_word).collect();
        assert_eq!(declared, [field], "{file} may have one hash table, in a private field");

        let lines = lines_naming(&code, field).into_iter();
        let found: BTreeSet<String> = lines.filter_map(|line| function_at(&code, line)).collect();
        let listed: BTreeSet<String> = users.split(' ').map(str::to_owned).collect();
        assert_eq!(found, listed, "{file}: list a user of `{field}` only if it ignores the order");
    }
}
