//! Configuration as Helm and other templates write it, and as none should.

use super::files::{SAMPLE, check_file};
use super::*;
use holdfast_base::fuzz::mutations_in;
use holdfast_base::types::text::is_unprintable;

const QUOTA: &str = "quota-backend-bytes: 4000000000\n";

/// Files that mean the same as [`QUOTA`], with the number of their warnings.
const SAME_QUOTA: [(&str, usize); 10] = [
    ("quota-backend-bytes: 4e+09", 0),
    ("quota-backend-bytes: \"4e+09\"", 0),
    ("x-shared: &shared\n  quota-backend-bytes: 4000000000\n<<: *shared\n", 1),
    ("<<: [{quota-backend-bytes: 4000000000}, {quota-backend-bytes: 1, name: b}]\nname:\n", 0),
    ("%YAML 1.1\n---\nquota-backend-bytes: 4000000000\n...\n", 0),
    ("---\n# Source: a.yaml\n---\nquota-backend-bytes: 4000000000\n---\n", 0),
    ("quota-backend-bytes: 4000000000\n---\nquota-backend-bytes: 1\n", 1),
    ("quota-backend-bytes: 1\nquota-backend-bytes: 4000000000\n", 1),
    (
        "{\"quota-backend-bytes\":4000000000,\n\t\"name\":\"\",\"cors\":[null],\"log-outputs\":{}}",
        0,
    ),
    (
        "quota-backend-bytes: 4e9\npeer-transport-security: []\ndiscovery-config: {secure: {server-name: ''}}",
        1,
    ),
];

#[test]
fn numbers_merge_keys_documents_and_empty_values_are_read_as_templates_mean_them() {
    for (text, warnings) in SAME_QUOTA {
        let mut config = check_file(text).unwrap();
        assert_eq!(std::mem::take(&mut config.warnings).len(), warnings, "{text}");
        assert_eq!(Ok(config), check_file(QUOTA), "{text}");
    }
    let config = check_file("grpc-keepalive-timeout: 3e+09\ninitial-cluster-token: 3e+09").unwrap();
    assert_eq!((config.keepalive_timeout.as_secs(), &*config.initial_cluster_token), (3, "3e+09"));
}

#[test]
fn a_section_takes_merged_settings_and_overrides_them() {
    let text = "listen-peer-urls: https://127.0.0.1:2380\nx: &tls {cert-file: c, key-file: k}\n";
    let tls =
        |section| check_file(&format!("{text}peer-transport-security: {section}")).unwrap().tls;
    assert_eq!(tls("{key-file: own, <<: *tls}"), tls("{cert-file: c, key-file: own}"));
}

#[test]
fn an_empty_choice_means_the_default() {
    assert_eq!(config(&["--auto-compaction-mode=", "--metrics=", "--log-format="]), config(&[]));
}

#[test]
fn a_file_and_a_value_are_refused_just_beyond_their_limits() {
    let file = |bytes| "#".repeat(bytes);
    let value = |bytes| format!("initial-cluster-token: {}", "a".repeat(bytes));
    for (text, limit) in [(file as fn(usize) -> String, 1 << 20), (value, 128 << 10)] {
        assert!(check_file(&text(limit)).is_ok());
        let error = check_file(&text(limit + 1)).unwrap_err().to_string();
        assert!(error.contains(&format!("than {limit} bytes")), "{error}");
    }
}

#[test]
fn a_mutated_file_is_accepted_or_refused_in_one_line() {
    let cluster = "name: a\ninitial-cluster: \"a=http://localhost:2380,\\n b=https://[::1]:1\"\ncors: >\n  http://a\n";
    let valid = SAME_QUOTA.map(|(text, _)| text).into_iter().chain([SAMPLE, cluster]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = parse(&["--config-file", file.path().to_str().unwrap()]);
    mutations_in(2_000, &Vec::from_iter(valid.map(Vec::from)), |bytes, _| {
        std::fs::write(&file, bytes).unwrap();
        if let Some(error) =
            flags.clone().check_with([], 2).map_or_else(Some, |config| config.bootstrap_error)
        {
            assert!(!error.to_string().contains(is_unprintable), "{error:?}");
        }
    });
}
