//! Finds the faults for which others would refuse a member's own certificate.

use std::collections::BTreeSet;

use holdfast_common::trust::{self, CLIENT_AUTH, CertificateInfo, Purpose, SERVER_AUTH, Trust};
use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};

use super::{Acceptor, ClientTls, Connector, IdentityFiles, ServerTls, TlsError, files};

/// The TLS settings of the client port or of the peer port.
#[derive(Clone)]
pub(crate) struct Side {
    pub incoming: Option<ServerTls>,
    /// Only between members. They are assumed to trust and allow what this one does.
    pub outgoing: Option<ClientTls>,
    /// The advertised URLs.
    pub urls: Vec<String>,
}

impl Side {
    /// Reads the files, and describes each fault in a line that begins with its file.
    pub fn faults(&self) -> BTreeSet<String> {
        let mut errors =
            Vec::from_iter(self.incoming.clone().and_then(|it| Acceptor::new(it).err()));
        errors.extend(self.outgoing.clone().and_then(|it| Connector::new(it).err()));
        let authorities = self.incoming.iter().flat_map(|it| &it.trusted_ca);
        errors.extend(authorities.filter_map(|path| files::certificates(path).err()));
        let as_server = self.incoming.as_ref().map(|it| (&it.identity, SERVER_AUTH));
        let is_asked_for = |it: &&ClientTls| it.trusted_ca.is_some();
        let as_client =
            self.outgoing.as_ref().filter(is_asked_for).and_then(|it| it.identity.as_ref());
        for (identity, purpose) in as_server.into_iter().chain(as_client.zip(Some(CLIENT_AUTH))) {
            let problems = self.problems(identity, purpose).into_iter().flatten();
            errors.extend(
                problems.map(|problem| TlsError::Pem { path: identity.cert.clone(), problem }),
            );
        }
        errors.iter().map(TlsError::to_string).collect()
    }

    /// Names a limit of our own clients that the certificate meets. It is no fault, because other clients accept it.
    pub fn warning(&self) -> Option<String> {
        let ServerTls { identity, protocol, trusted_ca, .. } = self.incoming.as_ref()?;
        let listed = trusted_ca.iter().flat_map(|path| files::certificates(path)).flatten();
        let trust = Trust::new(listed.collect(), &protocol.provider()).ok()?;
        let limit = trust.limit_in(&files::certificates(&identity.cert).ok()?)?;
        Some(format!(
            "{}: the CLI and the Rust library would refuse it: {limit}",
            identity.cert.display()
        ))
    }

    /// Whether the certificate lies beside a `ca.crt` from `holdfast init`, and none of its authorities has signed it.
    /// Any other file of that name may be for another purpose, such as the certificates of clients.
    pub fn has_foreign_authority(&self) -> bool {
        let Some(ServerTls { identity, protocol, .. }) = &self.incoming else { return false };
        let beside = identity.cert.with_file_name("ca.crt");
        let Ok(trust) = files::trust(Some(&beside), None, &protocol.provider()) else {
            return false;
        };
        let Ok(chain) = files::certificates(&identity.cert) else { return false };
        let authorities = trust.certificates();
        let mut names =
            authorities.iter().filter_map(CertificateInfo::parse).map(|it| it.subject());
        if !names.any(|it| it.starts_with("CN=Holdfast ") && it.ends_with(" for clients")) {
            return false;
        }
        let verdict = trust.verify(&chain[0], &chain[1..], SERVER_AUTH, UnixTime::now());
        matches!(verdict, Err(CertificateError::UnknownIssuer | CertificateError::BadSignature))
    }

    /// The authority at the end of the certificate's chain, if its file can be read.
    pub fn issuer(&self) -> Option<String> {
        let chain = files::certificates(&self.incoming.as_ref()?.identity.cert).ok()?;
        Some(CertificateInfo::parse(chain.last()?)?.fields().issuer().to_string())
    }

    /// `None` if the file cannot be read, which the caller has found already.
    fn problems(&self, identity: &IdentityFiles, purpose: Purpose) -> Option<Vec<String>> {
        let chain = files::certificates(&identity.cert).ok()?;
        let (own, mut problems) = (CertificateInfo::parse(&chain[0])?, Vec::new());
        if !own.is_valid_now() {
            let has_expired = own.validity().1.as_secs() < UnixTime::now().as_secs();
            let problem = if has_expired {
                "it has expired; renew it"
            } else {
                "it is not valid yet; check the clocks"
            };
            problems.push(problem.to_owned());
        }
        if !own.allows_purpose(purpose.0) {
            problems.push(format!(
                "it lacks {} in its extendedKeyUsage; sign it again with that",
                purpose.1
            ));
        }
        if let Some(ClientTls { trusted_ca: Some(path), protocol, allowed, .. }) = &self.outgoing {
            if problems.is_empty()
                && let Ok(trust) = files::trust(Some(path), None, &protocol.provider())
                && let Err(error) = trust.verify(&chain[0], &chain[1..], purpose, UnixTime::now())
            {
                let error = trust::with_remedy(std::io::Error::other(
                    tokio_rustls::rustls::Error::from(error),
                ));
                problems.push(format!("members that trust {} refuse it: {error}", path.display()));
            }
            problems.extend(allowed.check(chain.first()).err().map(|error| error.to_string()));
        }
        for url in
            self.urls.iter().flat_map(|url| url.parse()).filter(holdfast_raft::dial::is_secure)
        {
            if let Ok(host) = holdfast_raft::dial::host(&url)
                && ServerName::try_from(host)
                    .is_ok_and(|name| trust::verify_host(&chain[0], &name).is_err())
                && purpose == SERVER_AUTH
            {
                problems.push(format!(
                    "it is not valid for the advertised host {host}; add that to its subjectAltName"
                ));
            }
        }
        Some(problems)
    }
}
