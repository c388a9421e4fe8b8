//! Access control: TLS, JSON and CORS.

use super::*;
use crate::tls::Version;

#[test]
fn https_urls_enable_tls() {
    let urls =
        ["--listen-client-urls=https://127.0.0.1:2379", "--advertise-client-urls=https://a:1"];
    let keys = ["--cert-file=c", "--key-file=k"];
    let peers = [
        "--listen-peer-urls=https://127.0.0.1:2380",
        "--initial-advertise-peer-urls=https://a:2380",
        "--peer-cert-file=pc",
        "--peer-key-file=pk",
        "--peer-trusted-ca-file=pa",
        "--peer-client-cert-auth",
        "--peer-cert-allowed-cn=a,b",
        "--tls-min-version=TLS1.3",
    ];
    let found = config(&[urls.as_slice(), &keys, &peers].concat());
    assert!(found.listen_client[0].is_secure && found.warnings.is_empty());
    let clients = found.tls.clients.unwrap();
    assert_eq!((clients.trusted_ca, clients.cn_is_user), (None, false));
    let members = found.tls.peers.unwrap();
    assert_eq!(members.allowed, AllowedNames::Common(vec!["a".into(), "b".into()]));
    let calling = found.tls.outgoing.unwrap();
    assert_eq!(calling.identity, Some(members.identity));
    assert_eq!(
        (calling.trusted_ca, calling.protocol.min_version),
        (Some("pa".into()), Version::Tls13)
    );
    assert_eq!(calling.allowed, members.allowed);
    assert_eq!(config(&[]).tls, Tls::default());

    // The second name is Go's short form.
    let suites = "--cipher-suites=TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305";
    let chosen = config(&[urls.as_slice(), &keys, &[suites]].concat()).tls.clients.unwrap();
    assert_eq!(chosen.protocol.cipher_suites.len(), 2);

    let with = |more: &[&str]| refusal(&[urls.as_slice(), more].concat());
    for (line, said) in [
        (with(&[]), "https://127.0.0.1:2379 asks for TLS; set --cert-file and --key-file"),
        (with(&keys[..1]), "--cert-file needs --key-file"),
        (
            with(&[keys[0], keys[1], "--client-cert-auth"]),
            "--client-cert-auth needs --trusted-ca-file",
        ),
        (with(&["--cipher-suites=TLS_RSA_WITH_RC4_128_SHA"]), "is not one of TLS_AES_"),
        (with(&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]), "is older than"),
        (with(&["--tls-min-version=TLS1.1"]), "is not one of TLS1.2, TLS1.3"),
        (refusal(&keys), "--cert-file asks for TLS, but no URL of --listen-client-urls does"),
        (refusal(&["--trusted-ca-file=a"]), "--trusted-ca-file asks for TLS"),
        (refusal(&["--client-cert-auth"]), "--client-cert-auth asks for TLS"),
        (
            refusal(&["--listen-metrics-urls=https://127.0.0.1:1", "--client-cert-auth"]),
            "--client-cert-auth asks for TLS",
        ),
        (
            refusal(&["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"]),
            "cannot be combined",
        ),
    ] {
        assert!(line.contains(said), "{line}");
    }
}

#[test]
fn the_quota_behaves_like_etcds() {
    for (flag, bytes) in [
        ("--quota-backend-bytes=0", Some(2 << 30)),
        ("--quota-backend-bytes=8589934592", Some(8 << 30)),
        ("--quota-backend-bytes=-1", None),
    ] {
        let config = config(&[flag]);
        assert_eq!((config.quota_bytes, config.warnings.len()), (bytes, 0), "{flag}");
    }
    assert_eq!(config(&["--quota-backend-bytes", "-5"]).quota_bytes, None);
    assert_eq!(config(&["--quota-backend-bytes=8589934593"]).warnings.len(), 1);
    assert!(refusal(&["--quota-backend-bytes=2GB"]).contains("is not a whole number"));
}

#[test]
fn flags_that_match_the_fixed_behaviour_do_not_warn() {
    let config = config(&[
        "--client-cert-auth=false",
        "--unsafe-no-fsync=f",
        "--auth-token",
        "simple",
        "--quota-backend-bytes=0",
        "--pre-vote",
        "--strict-reconfig-check=true",
        "--log-outputs=stderr",
        "--logger=zap",
        "--cert-file=",
    ]);
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
}

#[test]
fn http_access_can_be_restricted() {
    assert!(config(&[]).json && config(&["--enable-grpc-gateway"]).json);
    assert!(!config(&["--enable-grpc-gateway=false"]).json);
    let cors = |text: &str| config(&[&format!("--cors={text}")]).cors;
    assert_eq!((config(&[]).cors, cors("*")), (Origins::Listed(Vec::new()), Origins::All));
    let listed = ["https://admin.example", "http://a:8080"].map(str::to_owned);
    assert_eq!(cors("https://Admin.example:443/, http://a:8080"), Origins::Listed(listed.into()));
    for wrong in ["a.example", "*,http://a", "http://a/b", "ftp://a", "http://a?b"] {
        let refusal = refusal(&[&format!("--cors={wrong}")]);
        assert!(refusal.contains("is not an origin"), "{refusal}");
    }
}
