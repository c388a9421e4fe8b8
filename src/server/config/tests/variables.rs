//! Tests of variables beside flags and files.

use super::*;

const PORTABLE: &str = "holdfast-portable: true\nname: a\n";

fn beside(file: &str, flags: &[&str], environment: &[(&str, &str)]) -> Config {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("settings.yaml");
    std::fs::write(&path, file).unwrap();
    let named = [("ETCD_CONFIG_FILE", path.to_str().unwrap())];
    check_in(flags, &[environment, &named].concat()).unwrap()
}

#[test]
fn the_version_is_held_beside_any_file() {
    let refusing = format!("{PORTABLE}holdfast-hold-version: false");
    for file in ["", "holdfast-hold-version: false", PORTABLE, &refusing] {
        assert!(!beside(file, &[], &[]).holds_version);
        let by_variable = beside(file, &[], &[("HOLDFAST_HOLD_VERSION", "1")]);
        for config in [by_variable, beside(file, &["--holdfast-hold-version"], &[])] {
            assert_eq!((config.holds_version, config.warnings), (true, vec![]), "{file}");
        }
    }
    for (file, value) in [("holdfast-hold-version: true", "false"), ("", "ture")] {
        let config = beside(file, &[], &[("HOLDFAST_HOLD_VERSION", value)]);
        assert_eq!((config.holds_version, config.warnings.len()), (true, 1), "{value}");
    }
}

#[test]
fn what_a_file_replaces_is_named_without_its_value() {
    let environment =
        [("ETCD_NAME", "a"), ("HOLDFAST_ROOT_PASSWORD_HASH", "secret"), ("ETCD_PROXY", "secret")];
    let config = beside("name: a", &["--discovery-password=secret"], &environment);
    assert_eq!(config.root_password_hash, None);
    let reason = "is ignored: --config-file replaces all flags and variables; set it in that file";
    let names = ["--discovery-password", "ETCD_PROXY", "HOLDFAST_ROOT_PASSWORD_HASH"];
    assert_eq!(config.warnings, names.map(|name| format!("{name} {reason}")));

    let environment = [("ETCD_NAME", "b"), ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2")];
    let warning = "ETCD_NAME is ignored: --config-file has another value; change it in that file";
    assert_eq!(beside(PORTABLE, &[], &environment).warnings, [warning]);
}

#[test]
fn a_misspelt_variable_is_named_with_the_right_one() {
    for name in [
        "HOLDFAST_HOLD_VERISON",
        "HOLDFST_HOLD_VERSION",
        "ETCD_HOLD_VERSION",
        "ETCD_HOLDFAST_HOLD_VERSION",
        "holdfast-hold-version",
    ] {
        let warning = format!(
            "unrecognized environment variable {name}: did you mean HOLDFAST_HOLD_VERSION?"
        );
        assert_eq!(beside("", &[], &[(name, "true")]).warnings, [warning]);
    }
    for name in ["\u{feff}HOLDFAST_UI", "export HOLDFAST_UI", "HOLDFAST_UI: secret"] {
        let warnings = check_in(&[], &[(name, "x")]).unwrap().warnings;
        assert!(warnings[0].contains(" HOLDFAST_UI: remove the other"), "{warnings:?}");
    }
}

#[test]
fn variables_of_other_programs_cause_no_warning() {
    let names = "NAME POD_NAME ECS_NAME ETCD ETCDCTL_CERT_FILE SSL_CERT_FILE HOLDFAST_PASSWORD_FILE \
                 HOLDFAST_SERVICE_HOST ETCD_SERVICE_PORT_PEER HOLDFAST_PORT ETCD_PORT_2379_TCP_ADDR";
    let environment = Vec::from_iter(names.split(' ').map(|name| (name, "tcp://a:1")));
    assert_eq!(check_in(&[], &environment).unwrap().warnings, [""; 0]);
}

#[test]
fn an_env_file_means_the_same_with_crlf() {
    let text = "ETCD_NAME=a\nETCD_DATA_DIR=d\nETCD_INITIAL_CLUSTER_TOKEN=t\nETCD_CERT_FILE=\nHOLDFAST_UI=false\n";
    let read = |text: &str| {
        let lines = text.split('\n').filter_map(|line| line.split_once('='));
        check_in(&[], &Vec::from_iter(lines)).unwrap()
    };
    assert_eq!(read(&text.replace('\n', "\r\n")), read(text));
}

#[test]
fn a_member_that_ran_with_carriage_returns_keeps_its_data_and_ids() {
    let folder = tempfile::Builder::new().suffix("\r").tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let environment = [("ETCD_DATA_DIR", path), ("ETCD_INITIAL_CLUSTER_TOKEN", "t\r")];
    let config = check_in(&[], &environment).unwrap();
    assert_eq!((config.data_dir.to_str(), &*config.initial_cluster_token), (Some(path), "t\r"));
}

#[test]
fn an_ignored_protection_of_the_client_port_needs_logins() {
    let error = |config: Config| config.error_without_logins.map(|it| it.to_string());
    let names = "ETCD_ROOT_PASSWORD ETCD_ROOT_PASSWORD_FILE HOLDFAST_ROOT_PASSWORD HOLDFAST_ROOT_PASWORD_HASH \
                 ALLOW_NONE_AUTHENTICATION ETCD_TRUSTED_CA_FLE ETCD_CLIENT_CERT_ALOWED_CN";
    let mut cases =
        Vec::from_iter(names.split(' ').map(|it| (it, check_in(&[], &[(it, "secret")]).unwrap())));
    cases.extend([
        ("password-hash", beside("", &["--holdfast-root-password-hash=secret"], &[])),
        (
            "ETCD_CLIENT_CERT_AUTH",
            beside("client-cert-auth: false", &[], &[("ETCD_CLIENT_CERT_AUTH", "true")]),
        ),
        ("root-pasword-hash", beside("holdfast-root-pasword-hash: secret", &[], &[])),
        ("password-hash", beside("name: a\n---\nholdfast-root-password-hash: secret", &[], &[])),
        ("trusted-ca-file", beside("client-transport-security: {trusted-ca-file: secret}\nclient-transport-security: {}", &[], &[])),
        ("root_password", beside("root_password: secret", &[], &[])),
    ]);
    for (name, config) in cases {
        let error = error(config).expect(name);
        assert!(error.contains(name) && !error.contains("secret"), "{error}");
    }
    let others = [
        ("ETCD_PASSWORD", "secret"),
        ("ETCD_CLIENT_CERT_AUTH", "false"),
        ("MYSQL_ROOT_PASSWORD", "secret"),
    ];
    assert_eq!(error(beside("root-password:", &[], &others)), None);

    let harmless = [
        ("ALLOW_NONE_AUTHENTICATION", "yes"),
        ("ETCDCTL_PASSWORD", "secret"),
        ("POSTGRES_PASSWORD", "secret"),
        ("HOLDFAST_ETCD_FOLDERS", "/var/lib/etcd"),
    ];
    assert_eq!(check_in(&[], &harmless).unwrap().warnings, [""; 0]);

    let hash = format!("--holdfast-root-password-hash={}", bcrypt::hash("root", 4).unwrap());
    let secured = check_in(&[&hash], &[("ETCD_ROOT_PASSWORD", "secret")]).unwrap();
    assert_eq!(secured.warnings, ["unrecognized environment variable ETCD_ROOT_PASSWORD"]);
    assert_eq!(error(secured), None);
}

#[test]
fn an_ignored_protection_of_the_peer_port_is_refused() {
    let hash = format!("--holdfast-root-password-hash={}", bcrypt::hash("root", 4).unwrap());
    for name in ["ETCD_PEER_TRUSTED_CA_FIL", "ETCD_PEER_CA_FILE"] {
        let error = check_in(&[&hash], &[(name, "ca.crt")]).unwrap_err();
        assert!(error.to_string().contains("did you mean ETCD_PEER_TRUSTED_CA_FILE?"), "{error}");
    }

    let secure = "listen-peer-urls: https://127.0.0.1:2380\ninitial-advertise-peer-urls: https://127.0.0.1:2380\n\
                  peer-transport-security: {cert-file: a, key-file: b, trusted-ca-file: c}";
    let stale = [("ETCD_PEER_TRUSTED_CA_FILE", "old"), ("ETCD_PEER_CLIENT_CERT_AUTH", "true")];
    assert_eq!(beside(secure, &[], &stale).warnings.len(), 2);
    assert_eq!(beside(secure, &[], &[("ETCD_PEER_CA_FILE", "c")]).warnings.len(), 1);
}
