//! Tests of TLS over loopback, with certificates of a test authority.

mod trust;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::Uri;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

/// An authority, and the directory of the files that it has signed.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: TempDir,
}

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "an authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let folder = TempDir::new().unwrap();
        std::fs::write(folder.path().join("ca"), issuer.pem()).unwrap();
        Authority { issuer, folder }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Signs a certificate with this common name and serial number, valid for `host`.
    fn sign(&self, name: &str, serial: u64, host: &str) -> IdentityFiles {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from(serial));
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let files = IdentityFiles { cert: self.file(name), key: self.file(&format!("{name}.key")) };
        std::fs::write(&files.cert, certificate.pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }

    fn server_tls(&self) -> ServerTls {
        ServerTls {
            identity: self.sign("server", 1, "127.0.0.1"),
            trusted_ca: Some(self.file("ca")),
            revocations: None,
            allowed: AllowedNames::All,
            cn_is_user: true,
            protocol: Protocol::default(),
        }
    }

    fn client_tls(&self, identity: Option<IdentityFiles>) -> ClientTls {
        let trusted_ca = Some(self.file("ca"));
        ClientTls { identity, trusted_ca, ..ClientTls::default() }
    }
}

/// Connects once. Returns the user that the server has authenticated, or the error.
async fn handshake(acceptor: &Acceptor, client_tls: ClientTls) -> Result<Option<String>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: Uri = format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
    let connector = Connector::new(client_tls).unwrap();
    let serve = async {
        let mut accepted = acceptor.accept(listener.accept().await.unwrap().0).await?;
        accepted.stream.write_all(b"come in").await?;
        accepted.stream.shutdown().await?;
        Ok(accepted.user)
    };
    let call = async {
        let mut received = String::new();
        connector
            .secure(&url, holdfast_raft::dial::Tcp::connect(&url))
            .await?
            .read_to_string(&mut received)
            .await?;
        Ok(received)
    };
    let met = async { tokio::join!(serve, call) };
    let met: (io::Result<_>, io::Result<_>) =
        tokio::time::timeout(Duration::from_secs(30), met).await.expect("too late");
    match met {
        (Ok(user), Ok(received)) if received == "come in" => Ok(user),
        (serve, call) => Err(format!("{:?}; {:?}", serve.err(), call.err())),
    }
}

#[tokio::test]
async fn both_ends_authenticate_each_other() {
    let (ours, others) = (Authority::new(), Authority::new());
    let acceptor = Acceptor::new(ours.server_tls()).unwrap();
    let alice = ours.sign("alice", 2, "client");
    assert_eq!(
        handshake(&acceptor, ours.client_tls(Some(alice.clone()))).await,
        Ok(Some("alice".into()))
    );
    let stranger = ours.client_tls(Some(others.sign("alice", 2, "client")));
    assert!(handshake(&acceptor, stranger).await.is_err(), "signed by another authority");
    assert!(handshake(&acceptor, ours.client_tls(None)).await.is_err(), "without a certificate");
    let mistrustful =
        ClientTls { trusted_ca: Some(others.file("ca")), ..ours.client_tls(Some(alice)) };
    let careless = ClientTls { skip_verify: true, ..mistrustful.clone() };
    let refused = handshake(&acceptor, mistrustful).await.unwrap_err();
    assert!(refused.contains("InvalidCertificate"), "{refused}");
    assert_eq!(handshake(&acceptor, careless).await, Ok(Some("alice".into())));

    let open = ServerTls { trusted_ca: None, ..ours.server_tls() };
    let acceptor = Acceptor::new(open).unwrap();
    assert_eq!(handshake(&acceptor, ours.client_tls(None)).await, Ok(None));
    let elsewhere =
        ServerTls { identity: ours.sign("impostor", 3, "elsewhere"), ..ours.server_tls() };
    let acceptor = Acceptor::new(ServerTls { trusted_ca: None, ..elsewhere }).unwrap();
    assert!(
        handshake(&acceptor, ours.client_tls(None)).await.unwrap_err().contains("NotValidForName")
    );
}

#[test]
fn a_key_of_another_certificate_is_refused_by_name() {
    let ours = Authority::new();
    let [alice, bob] = [ours.sign("alice", 2, "a"), ours.sign("bob", 3, "b")];
    let mixed = IdentityFiles { key: bob.key.clone(), ..alice.clone() };
    let refusals = [
        Acceptor::new(ServerTls { identity: mixed.clone(), ..ours.server_tls() }).err(),
        Connector::new(ours.client_tls(Some(mixed))).err(),
    ];
    let (key, cert) = (bob.key.display(), alice.cert.display());
    let expected = format!("{cert}: {key} does not belong to this certificate");
    for refusal in refusals {
        assert_eq!(refusal.expect("refused").to_string(), expected);
    }
}

#[tokio::test]
async fn some_signed_certificates_are_still_refused() {
    let ours = Authority::new();
    let [alice, bob] = [ours.sign("alice", 2, "a.example"), ours.sign("bob", 3, "b.example")];
    for allowed in [
        AllowedNames::Common(vec!["carol".into(), "alice".into()]),
        AllowedNames::Hosts(vec!["c.example".into(), "a.example".into()]),
    ] {
        let acceptor = Acceptor::new(ServerTls { allowed, ..ours.server_tls() }).unwrap();
        handshake(&acceptor, ours.client_tls(Some(alice.clone()))).await.unwrap();
        let refused = handshake(&acceptor, ours.client_tls(Some(bob.clone()))).await.unwrap_err();
        assert!(refused.contains("is not one of the allowed certificates"), "{refused}");
    }
    let acceptor = Acceptor::new(ours.server_tls()).unwrap();
    for (name, meets) in [("server", true), ("another", false)] {
        let allowed = AllowedNames::Common(vec![name.into()]);
        let client_tls = ClientTls { allowed, ..ours.client_tls(Some(alice.clone())) };
        assert_eq!(handshake(&acceptor, client_tls).await.is_ok(), meets, "{name}");
    }

    let now = time::OffsetDateTime::now_utc();
    let list = CertificateRevocationListParams {
        this_update: now - Duration::from_secs(60),
        next_update: now + Duration::from_secs(86_400),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(3),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&ours.issuer).unwrap();
    for list in [list.pem().unwrap().into_bytes(), list.der().to_vec()] {
        let revocations = ours.file("revoked");
        std::fs::write(&revocations, list).unwrap();
        let server_tls = ServerTls { revocations: Some(revocations), ..ours.server_tls() };
        let acceptor = Acceptor::new(server_tls).unwrap();
        handshake(&acceptor, ours.client_tls(Some(alice.clone()))).await.unwrap();
        let refused = handshake(&acceptor, ours.client_tls(Some(bob.clone()))).await.unwrap_err();
        assert!(refused.contains("Revoked"), "{refused}");
    }
}

#[tokio::test]
async fn new_certificates_are_reloaded_and_broken_ones_are_ignored() {
    let ours = Authority::new();
    let server_tls = ServerTls { trusted_ca: None, ..ours.server_tls() };
    let acceptor = Acceptor::new(server_tls).unwrap();
    let outdated = async || {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(11)).await;
        tokio::time::resume();
    };
    std::fs::write(ours.file("server"), "no certificate").unwrap();
    outdated().await;
    handshake(&acceptor, ours.client_tls(None)).await.unwrap();
    // The same files with certificates of another authority.
    let others = Authority::new();
    let theirs = others.sign("server", 1, "127.0.0.1");
    std::fs::copy(theirs.cert, ours.file("server")).unwrap();
    std::fs::copy(theirs.key, ours.file("server.key")).unwrap();
    outdated().await;
    handshake(&acceptor, others.client_tls(None)).await.unwrap();
    assert!(handshake(&acceptor, ours.client_tls(None)).await.is_err());
}

#[test]
fn an_unusable_file_is_named_in_the_error() {
    let ours = Authority::new();
    let refusal = |cert: &Path, key: &Path| {
        let identity = IdentityFiles { cert: cert.to_owned(), key: key.to_owned() };
        Acceptor::new(ServerTls { identity, ..ours.server_tls() }).err().unwrap().to_string()
    };
    let good = ours.sign("good", 2, "a");
    let missing = ours.file("missing");
    assert!(refusal(&missing, &good.key).contains("missing: No such file"));
    assert!(refusal(&good.key, &good.key).contains("it contains no PEM data of the expected kind"));
    let other = ours.sign("other", 3, "a");
    assert!(refusal(&good.cert, &other.key).contains("good: "));
}

#[test]
fn cipher_suites_use_gos_names() {
    let names: Vec<String> = cipher_suites().map(|(name, _)| name).collect();
    assert!(names.contains(&"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()), "{names:?}");
}

/// A self-signed certificate with the authority flag, like those of `openssl req -x509`.
fn self_signed(folder: &TempDir) -> IdentityFiles {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "alone");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let files =
        IdentityFiles { cert: folder.path().join("alone"), key: folder.path().join("alone.key") };
    std::fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    files
}

#[tokio::test]
async fn a_self_signed_certificate_is_accepted_wherever_it_is_trusted() {
    let folder = TempDir::new().unwrap();
    let alone = self_signed(&folder);
    let ours = Authority::new();
    let trusted_ca = Some(alone.cert.clone());
    let server_tls = ServerTls { identity: alone.clone(), trusted_ca, ..ours.server_tls() };
    let acceptor = Acceptor::new(server_tls).unwrap();
    let client_tls = ClientTls {
        identity: Some(alone.clone()),
        trusted_ca: Some(alone.cert.clone()),
        ..ClientTls::default()
    };
    assert_eq!(handshake(&acceptor, client_tls.clone()).await, Ok(Some("alone".into())));

    // A certificate of another authority is as good as any if certificates are not verified, and is rejected
    // otherwise.
    let other = TempDir::new().unwrap();
    let stranger = ClientTls { identity: Some(self_signed(&other)), ..client_tls.clone() };
    assert!(handshake(&acceptor, stranger).await.is_err());
    let strict = Acceptor::new(ours.server_tls()).unwrap();
    let careless = ClientTls { skip_verify: true, ..client_tls };
    let refused = handshake(&strict, careless).await.unwrap_err();
    assert!(refused.contains("is a CA certificate"), "{refused}");
}

#[test]
fn a_revocation_list_from_an_untrusted_authority_is_refused() {
    let (ours, others) = (Authority::new(), Authority::new());
    let now = time::OffsetDateTime::now_utc();
    let list = CertificateRevocationListParams {
        this_update: now - Duration::from_secs(60),
        next_update: now + Duration::from_secs(86_400),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let revocations = ours.file("revoked");
    let server_tls = ServerTls { revocations: Some(revocations.clone()), ..ours.server_tls() };
    for (authority, is_usable) in [(&ours, true), (&others, false)] {
        let signed = list.signed_by(&authority.issuer).unwrap();
        std::fs::write(&revocations, signed.pem().unwrap()).unwrap();
        match Acceptor::new(server_tls.clone()).err() {
            None => assert!(is_usable),
            Some(refused) => {
                let refused = refused.to_string();
                assert!(!is_usable && refused.contains("revoked: no CA in"), "{refused}");
            }
        }
    }
}

#[tokio::test]
async fn a_member_makes_a_certificate_once() {
    let folder = TempDir::new().unwrap();
    let below = folder.path().join("fixtures/client");
    let files = IdentityFiles { cert: below.join("cert.pem"), key: below.join("key.pem") };
    let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let wanted = SelfSigned { files: files.clone(), hosts, years: 1 };
    wanted.ensure().unwrap();
    let made = std::fs::read(&files.cert).unwrap();
    wanted.ensure().unwrap();
    assert_eq!(std::fs::read(&files.cert).unwrap(), made);
    // A client that trusts this file can authenticate the member.
    let server_tls =
        ServerTls { identity: files.clone(), trusted_ca: None, ..Authority::new().server_tls() };
    let trusted_ca = Some(files.cert.clone());
    let client_tls = ClientTls { trusted_ca, ..ClientTls::default() };
    handshake(&Acceptor::new(server_tls).unwrap(), client_tls).await.unwrap();
    std::fs::write(&files.key, "damaged").unwrap();
    wanted.ensure().unwrap();
    assert_ne!(std::fs::read(&files.cert).unwrap(), made);
}

#[tokio::test]
async fn a_server_that_hangs_up_on_a_handshake_is_plain_only_if_it_answers_http() {
    for (answer, expected) in [("HTTP/1.1 200 OK\r\n", Some(false)), ("", None)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: Uri = format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async move {
            for answer in ["", answer] {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(answer.as_bytes()).await.unwrap();
                stream.shutdown().await.unwrap();
                // Unread bytes would turn the end into a reset. The client may reset it in turn.
                _ = stream.read_to_end(&mut Vec::new()).await;
            }
        });
        assert_eq!(speaks_tls(&url, Duration::from_secs(30)).await, expected);
    }
}
