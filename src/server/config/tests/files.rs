//! Tests of `--config-file` with files as people write and editors save them.

use super::*;

/// Checks a file together with flags and a variable that would take effect without it. Omits the warnings about those.
fn check_bytes(bytes: &[u8]) -> Result<Config, ConfigError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("etcd.yaml");
    std::fs::write(&path, bytes).unwrap();
    let flags = ["--name=flag", "--config-file", path.to_str().unwrap()];
    let mut config = check_in(&flags, &[("ETCD_MAX_TXN_OPS", "9")])?;
    config.warnings.retain(|it| !it.contains("is ignored: --config-file"));
    Ok(config)
}

pub(super) fn check_file(text: &str) -> Result<Config, ConfigError> {
    check_bytes(text.as_bytes())
}

pub(super) const SAMPLE: &str = "\
# As in etcd's sample.
name: 'a'
data-dir:
snapshot-count: 500
listen-client-urls: http://10.0.0.1:2379
advertise-client-urls: http://10.0.0.1:2379
initial-advertise-peer-urls: http://a:2380
initial-cluster: a=http://a:2380
strict-reconfig-check: false
grpc-keepalive-timeout: 3000000000
auto-compaction-retention: \"1\"
client-transport-security:
  cert-file:
  client-cert-auth: false
log-outputs: [stderr]
no-such-setting: 1
";

#[test]
fn a_config_file_replaces_flags_and_environment() {
    let config = check_file(SAMPLE).unwrap();
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("a", Some("a.holdfast")));
    assert_eq!((config.snapshot_count, config.max_txn_ops), (500, 128));
    assert_eq!((config.change_rules.strict, config.keepalive_timeout.as_secs()), (false, 3));
    assert!(config.auto_compaction.is_some());
    assert_eq!(config.warnings, ["unrecognized setting in --config-file: no-such-setting"]);
    assert_eq!(check_file("").unwrap().name, "default");
}

#[test]
fn a_file_parses_the_same_however_an_editor_has_saved_it() {
    let expected = check_file(SAMPLE);
    assert!(expected.is_ok());
    let windows = SAMPLE.replace('\n', "\r\n");
    for (kind, bytes) in [
        ("CRLF", windows.clone().into_bytes()),
        ("UTF-8 with a byte order mark", [b"\xEF\xBB\xBF", windows.as_bytes()].concat()),
        ("no line end at the end", SAMPLE.trim_end().into()),
        (
            "other letters",
            SAMPLE.replace("data-dir", "Data-Dir").replace("snapshot-", "Snapshot_").into(),
        ),
        ("a tab before a value", SAMPLE.replace("snapshot-count: ", "snapshot-count:\t").into()),
        ("a no-break space", SAMPLE.replace("snapshot-count: ", "snapshot-count:\u{A0}").into()),
        ("separators", SAMPLE.replace(" 3000000000", " 3_000_000_000").into()),
        ("YAML 1.1", SAMPLE.replace("check: false", "check: Off").into()),
    ] {
        assert_eq!(check_bytes(&bytes), expected, "{kind}");
    }
}

#[test]
fn a_file_in_utf_16_is_refused_with_the_cause() {
    let unmarked: Vec<u8> = SAMPLE.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [[b"\xFF\xFE", unmarked.as_slice()].concat(), unmarked] {
        let error = check_bytes(&bytes).unwrap_err().to_string();
        assert!(error.ends_with("line 1 is not in UTF-8; save the file in UTF-8"), "{error}");
    }
}

#[test]
fn booleans_follow_yaml_1_1() {
    let text = "strict-reconfig-check: no\npeer-transport-security:\n  auto-tls: No\n\
                client-transport-security:\n  auto-tls: off\n  client-cert-auth: n\n";
    let config = check_file(text).unwrap();
    assert!(!config.change_rules.strict && config.tls == Tls::default());
}

#[test]
fn access_restrictions_are_read_from_sections_too() {
    let peers = "listen-peer-urls: https://127.0.0.1:2380\n\
                 initial-advertise-peer-urls: https://a:2380\n\
                 peer-transport-security: {cert-file: c, key-file: k, trusted-ca-file: a, ALLOWED}\n";
    let clients = "listen-client-urls: https://127.0.0.1:2379\nadvertise-client-urls: https://a:2379\n\
                   client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: a, ALLOWED}\n";
    let hosts = AllowedNames::Hosts(vec!["x".into(), "y".into()]);
    let names = AllowedNames::Common(vec!["x".into(), "y".into()]);
    for (allowed, expected) in [("allowed-cn: [x, y]", names), ("allowed-hostname: [x, y]", hosts)]
    {
        let with = |text: &str| check_file(&text.replace("ALLOWED", allowed)).unwrap().tls;
        assert_eq!(with(peers).peers.unwrap().allowed, expected);
        assert_eq!(with(peers).outgoing.unwrap().allowed, expected);
        assert_eq!(with(clients).clients.unwrap().allowed, expected);
    }
}

#[test]
fn discovery_settings_have_nested_sections() {
    let text = "discovery-config:\n  token: t\n  client:\n    endpoints: [a:1]\n    dial-timeout: 1000000000\n    \
                secure: {insecure-transport: no}\n    auth: {username: u, password: p}\n";
    let Some(Discovery::Registry(found)) = check_file(text).unwrap().discovery else { panic!() };
    assert_eq!((found.token.as_str(), found.tls.insecure_transport), ("t", Some(false)));
    assert_eq!((found.dial_timeout.as_secs(), found.user.unwrap().0.as_str()), (1, "u"));
}

#[test]
fn an_unknown_key_in_a_security_section_is_an_error() {
    for (text, said) in [
        ("peer-transport-security:\n  allowed-cns: [a]", "has no setting \"allowed-cns\""),
        ("client-transport-security:\n  trusted-ca: a", "has no setting \"trusted-ca\""),
        ("discovery-config:\n  auth:\n    pass: a", "has no setting \"pass\""),
        ("peer-transport-security: yes", "peer-transport-security is a section"),
    ] {
        let line = check_file(text).unwrap_err().to_string();
        assert!(line.contains(said) && !line.contains('\n'), "{line}");
    }
    assert_eq!(check_file("peer-transport-security:").unwrap().warnings, [""; 0]);
}

#[test]
fn an_invalid_or_unreadable_file_is_refused() {
    for (text, said) in [
        ("peer-transport-security:\n  cert-file: c", "--peer-cert-file needs --peer-key-file"),
        ("heartbeat-interval: often", "is not a whole number"),
        ("- name", "write each as `name: value`"),
        ("name: {a: b}", "name does not have a plain value"),
        ("name: 'a", "--config-file="),
        ("client-transport-security:\n\tcert-file: c", "line 2 is indented with a tab; use spaces"),
    ] {
        let line = check_file(text).unwrap_err().to_string();
        assert!(line.contains(said) && !line.contains('\n'), "{line}");
    }
    let latin = check_bytes(b"name: a\nlog-outputs: caf\xE9\n").unwrap_err().to_string();
    assert!(latin.contains("line 2 is not in UTF-8"), "{latin}");
    assert!(refusal(&["--config-file=/no/such/file"]).contains("No such file"));
}

#[test]
fn a_file_without_advertised_client_urls_uses_the_default() {
    let config = check_file("listen-client-urls: http://0.0.0.0:2379").unwrap();
    assert_eq!(config.advertise_client_urls, ["http://localhost:2379"]);
    assert_eq!(config.warnings.len(), 1, "{:?}", config.warnings);
}
