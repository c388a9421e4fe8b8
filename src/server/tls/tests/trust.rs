//! Which certificates a file of trusted ones admits. Each case is tried for a client and for a server.

use holdfast_common::trust::verify_host;
use rcgen::{DnValue, ExtendedKeyUsagePurpose, SigningKey as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader, Tag};

use super::*;

type Signer = CertifiedIssuer<'static, KeyPair>;

/// The serial number of every certificate that [`leaf`] makes.
const LEAF_SERIAL: u64 = 7;

fn leaf(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(LEAF_SERIAL.into());
    params
}

fn authority(name: &str) -> CertificateParams {
    with(leaf(name), |it| {
        it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        it.serial_number = Some(1.into());
    })
}

fn with(
    mut params: CertificateParams,
    change: impl FnOnce(&mut CertificateParams),
) -> CertificateParams {
    change(&mut params);
    params
}

fn expired(params: CertificateParams) -> CertificateParams {
    with(params, |it| it.not_after = rcgen::date_time_ymd(2021, 1, 1))
}

fn root(params: CertificateParams) -> Signer {
    Signer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn signed(params: CertificateParams, by: &Signer) -> Signer {
    Signer::signed_by(params, KeyPair::generate().unwrap(), by).unwrap()
}

/// Presents `chain` to an end that trusts `listed`. Returns the user, or the error of the server.
async fn verdict(
    listed: &[&Signer],
    chain: &[&Signer],
    list: Option<&[u8]>,
) -> Result<String, String> {
    let ours = Authority::new();
    let write = |name, content: &[u8]| {
        std::fs::write(ours.file(name), content).unwrap();
        ours.file(name)
    };
    let pem = |all: &[&Signer]| all.iter().map(|it| it.pem()).collect::<String>().into_bytes();
    let trusted_ca = Some(write("listed", &pem(listed)));
    let revocations = list.map(|list| write("revoked", list));
    let key = write("key", chain[0].key().serialize_pem().as_bytes());
    let identity = IdentityFiles { cert: write("chain", &pem(chain)), key };

    let presenting =
        ServerTls { identity: identity.clone(), trusted_ca: None, ..ours.server_tls() };
    let checking = ClientTls { trusted_ca, revocations, ..ClientTls::default() };
    let as_server = handshake(&Acceptor::new(presenting).unwrap(), checking.clone()).await;
    let ClientTls { trusted_ca, revocations, .. } = checking;
    let checking =
        Acceptor::new(ServerTls { trusted_ca, revocations, ..ours.server_tls() }).unwrap();
    let as_client = handshake(&checking, ours.client_tls(Some(identity))).await;
    assert_eq!(as_server.is_ok(), as_client.is_ok(), "{as_server:?}, {as_client:?}");
    as_client.map(Option::unwrap)
}

async fn assert_refused(listed: &[&Signer], chain: &[&Signer], reason: &str) {
    let refused = verdict(listed, chain, None).await.unwrap_err();
    assert!(refused.contains(reason), "{refused}");
}

#[tokio::test]
async fn a_listed_certificate_that_is_no_authority_admits_only_itself() {
    for params in [
        with(leaf("app"), |it| it.is_ca = IsCa::ExplicitNoCa),
        leaf("app"),
        with(authority("app"), |it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
    ] {
        let app = root(params);
        assert_eq!(verdict(&[&app], &[&app], None).await.as_deref(), Ok("app"));
        let forged = signed(leaf("root"), &app);
        assert_refused(&[&app], &[&forged], "is not a CA").await;
        assert_refused(&[&app], &[&forged, &app], "is not a CA").await;
    }
}

#[tokio::test]
async fn a_listed_certificate_needs_no_listed_issuer_but_must_be_valid() {
    let company = root(authority("company"));
    let (alice, old) = (signed(leaf("alice"), &company), signed(expired(leaf("old")), &company));
    assert_eq!(verdict(&[&alice, &old], &[&alice], None).await.as_deref(), Ok("alice"));
    assert_refused(&[&alice, &old], &[&old], "has expired").await;
    assert_refused(&[&alice], &[&signed(leaf("alice"), &company)], "UnknownIssuer").await;
}

#[tokio::test]
async fn an_authority_signs_only_within_its_dates() {
    let early = root(with(authority("ca"), |it| it.not_before = rcgen::date_time_ymd(4000, 1, 1)));
    assert_refused(&[&early], &[&signed(leaf("alice"), &early)], "is not valid yet").await;
    let old = root(expired(authority("ca")));
    let alice = signed(leaf("alice"), &old);
    assert_refused(&[&old], &[&alice], "has expired").await;
    let same_key = KeyPair::from_pem(&old.key().serialize_pem()).unwrap();
    let renewed = Signer::self_signed(authority("ca"), same_key).unwrap();
    assert_eq!(verdict(&[&old, &renewed], &[&alice], None).await.as_deref(), Ok("alice"));
}

#[tokio::test]
async fn the_constraints_of_every_signer_apply() {
    let levels = |count| {
        with(authority("ca"), |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(count)))
    };
    let for_mail = |it: &mut CertificateParams| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::EmailProtection];
    };
    let no_signer = |it: &mut CertificateParams| it.key_usages = vec![KeyUsagePurpose::CrlSign];
    for (top, middle, reason) in [
        (levels(1), authority("middle"), None),
        (levels(0), authority("middle"), Some("pathlen")),
        (with(levels(1), for_mail), authority("middle"), Some("lacks clientAuth")),
        (levels(1), with(authority("middle"), for_mail), Some("lacks clientAuth")),
        (levels(1), with(authority("middle"), no_signer), Some("is not a CA")),
    ] {
        let top = root(top);
        let middle = signed(middle, &top);
        let chain = [&signed(leaf("alice"), &middle), &middle];
        match reason {
            Some(reason) => assert_refused(&[&top], &chain, reason).await,
            None => assert_eq!(verdict(&[&top], &chain, None).await.as_deref(), Ok("alice")),
        }
    }
}

#[tokio::test]
async fn a_certificate_may_allow_any_purpose_and_have_its_name_in_ia5() {
    let ca = root(authority("ca"));
    let alice = with(leaf(""), |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        let name = DnValue::Ia5String("alice@example.com".try_into().unwrap());
        it.distinguished_name.push(DnType::CommonName, name);
    });
    let user = verdict(&[&ca], &[&signed(alice, &ca)], None).await;
    assert_eq!(user.as_deref(), Ok("alice@example.com"));
}

fn revoking(serial: u64, by: &Signer) -> rcgen::CertificateRevocationList {
    let then = rcgen::date_time_ymd(2020, 1, 1);
    let list = CertificateRevocationListParams {
        this_update: then,
        next_update: then + Duration::from_secs(60),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(by).unwrap()
}

/// The same list without its first and last fields, the version and the extensions.
fn as_version_1(list: &[u8], by: &Signer) -> Vec<u8> {
    fn fields(sequence: &[u8]) -> Vec<&[u8]> {
        let mut reader = SliceReader::new(AnyRef::from_der(sequence).unwrap().value()).unwrap();
        std::iter::from_fn(|| reader.tlv_bytes().ok()).collect()
    }
    let sequence =
        |all: &[&[u8]]| AnyRef::new(Tag::Sequence, &all.concat()).unwrap().to_der().unwrap();
    let outer = fields(list);
    let [_, kept @ .., _] = &fields(outer[0])[..] else { panic!("a list has more fields") };
    let content = sequence(kept);
    let signature = by.key().sign(&content).unwrap();
    sequence(&[
        &content,
        outer[1],
        &BitStringRef::from_bytes(&signature).unwrap().to_der().unwrap(),
    ])
}

#[tokio::test]
async fn every_list_of_either_version_revokes_in_both_directions() {
    let (ca, other) = (root(authority("ca")), root(authority("other")));
    let middle = signed(with(authority("middle"), |it| it.serial_number = Some(2.into())), &ca);
    let (alice, bob) = (signed(leaf("alice"), &ca), signed(leaf("bob"), &middle));
    let pem = |serial, by| revoking(serial, by).pem().unwrap().into_bytes();
    for (list, chain, is_revoked) in [
        (as_version_1(revoking(LEAF_SERIAL, &ca).der(), &ca), &[&alice][..], true),
        (as_version_1(revoking(99, &ca).der(), &ca), &[&alice], false),
        ([pem(99, &ca), pem(LEAF_SERIAL, &ca)].concat(), &[&alice], true),
        (pem(LEAF_SERIAL, &other), &[&alice], false),
        (pem(2, &ca), &[&bob, &middle], true),
    ] {
        let found = verdict(&[&ca, &other], chain, Some(&list)).await;
        assert_eq!(found.as_ref().is_err_and(|it| it.contains("Revoked")), is_revoked, "{found:?}");
        assert_eq!(found.is_ok(), !is_revoked);
    }
    let listed_too = verdict(&[&ca, &middle], &[&bob], Some(&pem(2, &ca))).await;
    assert!(listed_too.unwrap_err().contains("Revoked"));
}

#[test]
fn a_wildcard_matches_one_label_even_before_a_single_one() {
    let certificate = root(CertificateParams::new(["*.holdfast-peers".to_owned()]).unwrap());
    let certificate: &CertificateDer = certificate.der();
    for (host, is_valid) in [
        ("holdfast-0.holdfast-peers", true),
        ("A.Holdfast-Peers.", true),
        ("holdfast-peers", false),
        ("a.b.holdfast-peers", false),
        ("a.other", false),
    ] {
        let name = ServerName::try_from(host).unwrap();
        assert_eq!(verify_host(certificate, &name).is_ok(), is_valid, "{host}");
    }
    for (allowed, is_valid) in
        [("a.holdfast-peers", true), ("*.holdfast-peers", true), ("*.a", false)]
    {
        let allowed = AllowedNames::Hosts(vec![allowed.to_owned()]);
        assert_eq!(allowed.check(Some(certificate)).is_ok(), is_valid, "{allowed:?}");
    }
}

#[test]
fn a_file_may_have_16_mib() {
    let ours = Authority::new();
    let mut content = std::fs::read(ours.file("ca")).unwrap();
    while content.len() < 16 << 20 {
        content.extend_from_slice(&[[b' '; 999].as_slice(), b"\n"].concat());
    }
    let load = |bytes: usize| {
        std::fs::write(ours.file("ca"), [&content[..bytes - 1], b"\n"].concat()).unwrap();
        Acceptor::new(ours.server_tls()).map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(load(16 << 20), Ok(()));
    assert!(load((16 << 20) + 1).unwrap_err().contains("ca: it is larger than 16 MiB"));
}

#[tokio::test]
async fn a_chain_that_only_webpki_refuses_is_explained_in_a_handshake_and_beforehand() {
    use rcgen::{CustomExtension, GeneralSubtree, NameConstraints, SanType};

    /// certificatePolicies with anyPolicy.
    fn policies(is_critical: bool) -> CertificateParams {
        let content = vec![0x30, 8, 0x30, 6, 6, 4, 0x55, 0x1d, 0x20, 0];
        let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 32], content);
        extension.set_criticality(is_critical);
        with(authority("issuer"), |it| it.custom_extensions.push(extension))
    }
    let permitting = |subtree| {
        let constraints =
            NameConstraints { permitted_subtrees: vec![subtree], excluded_subtrees: vec![] };
        with(authority("issuer"), |it| it.name_constraints = Some(constraints))
    };
    let named = |name| with(leaf("member"), |it| it.subject_alt_names.push(name));
    let host = |name: &str| named(SanType::DnsName(name.try_into().unwrap()));
    let mail = named(SanType::Rfc822Name("a@example.test".try_into().unwrap()));
    for (issuer, member, cause) in [
        (policies(false), leaf("member"), None),
        (permitting(GeneralSubtree::DnsName("etcd".into())), host("a.etcd"), None),
        (policies(true), leaf("member"), Some("critical extension")),
        (permitting(GeneralSubtree::Rfc822Name("example.test".into())), mail, Some("e-mail")),
        (permitting(GeneralSubtree::DnsName("etcd".into())), host("*.etcd"), Some("wildcard")),
    ] {
        let company = root(authority("company"));
        let issuer = signed(issuer, &company);
        let member = signed(member, &issuer);
        let ours = Authority::new();
        let tls = ServerTls { trusted_ca: None, ..ours.server_tls() };
        std::fs::write(&tls.identity.cert, member.pem() + &issuer.pem()).unwrap();
        let warning = Side { incoming: Some(tls), outgoing: None, urls: Vec::new() }.warning();
        let refusal = verdict(&[&company], &[&member, &issuer], None).await.err();
        for found in [warning, refusal] {
            let is_named = found.as_ref().map(|it| cause.is_some_and(|cause| it.contains(cause)));
            assert_eq!(is_named, cause.map(|_| true), "{cause:?}: {found:?}");
        }
    }
}
