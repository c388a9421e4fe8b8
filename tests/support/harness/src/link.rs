//! How a test's own client reaches one member: in the clear, or with TLS and a login.
//!
//! A [`Link`] never repeats a call, because tests record each attempt. If the member refuses the token, as it does after
//! a restart, that call fails and the next one logs in again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tower::{Service, ServiceExt};

use crate::messages::{AuthenticateResponse, Strings};
use crate::wait::SOON;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of each text with which a member refuses a token. Its code differs between services.
pub const INVALID_TOKEN: &str = "invalid auth token";

/// A member's client URL, with what a client needs to be admitted there. Clones share one token.
#[derive(Debug, Clone)]
pub struct Address {
    url: String,
    trust: Option<(PathBuf, Arc<ClientConfig>)>,
    login: Option<Arc<Login>>,
}

#[derive(Debug)]
struct Login {
    user: String,
    password: String,
    /// Locked during a login, so that concurrent calls share it.
    token: Arc<Mutex<Option<String>>>,
}

impl Address {
    /// An `https` URL, whose member has a certificate from the authority in the file `ca`.
    pub fn with_tls(url: String, ca: &Path) -> Address {
        let certificate = CertificateDer::from_pem_file(ca).expect("a certificate");
        let mut authorities = RootCertStore::empty();
        authorities.add(certificate).expect("an authority");
        let mut config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_root_certificates(authorities)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Address { url, trust: Some((ca.to_owned(), Arc::new(config))), login: None }
    }

    /// The same member for this user, who has not logged in yet.
    pub fn for_user(&self, user: &str, password: &str) -> Address {
        let login = Login { user: user.into(), password: password.into(), token: Arc::default() };
        Address { login: Some(Arc::new(login)), ..self.clone() }
    }

    pub fn anonymous(&self) -> Address {
        Address { login: None, ..self.clone() }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// The file of the trusted authority.
    pub fn ca(&self) -> Option<&Path> {
        self.trust.as_ref().map(|(file, _)| file.as_path())
    }

    /// The user and its password.
    pub fn login(&self) -> Option<(&str, &str)> {
        self.login.as_ref().map(|login| (&*login.user, &*login.password))
    }

    /// The variables that give a command or a library this authority and login.
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        let ca = self.ca().map(|file| ("ETCDCTL_CACERT", file.display().to_string()));
        let user =
            self.login().map(|(user, password)| ("ETCDCTL_USER", format!("{user}:{password}")));
        ca.into_iter().chain(user).collect()
    }

    /// A connection that is made when first used: the member may be down.
    pub fn link(&self) -> Link {
        self.link_with(|endpoint| endpoint)
    }

    /// As [`Address::link`], with other settings of the connection.
    pub fn link_with(&self, adjust: impl FnOnce(Endpoint) -> Endpoint) -> Link {
        let endpoint = adjust(Endpoint::from_shared(self.url.clone()).expect("a URL"));
        let channel = if self.trust.is_some() {
            let address = self.clone();
            endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
                let address = address.clone();
                async move { address.handshake().await.map(TokioIo::new) }
            }))
        } else {
            endpoint.connect_lazy()
        };
        Link { channel, address: Some(Arc::new(self.clone())) }
    }

    /// Opens a TLS connection for HTTP/2.
    ///
    /// # Panics
    ///
    /// If the address is plain.
    pub async fn handshake(&self) -> io::Result<TlsStream<TcpStream>> {
        let (_, config) = self.trust.as_ref().expect("the address has an authority");
        let socket = TcpStream::connect(self.url.trim_start_matches("https://")).await?;
        socket.set_nodelay(true)?;
        let name = ServerName::from(socket.peer_addr()?.ip());
        TlsConnector::from(config.clone()).connect(name, socket).await
    }

    /// The user's token, after a login if there is none. `None` without a user.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE with the reason, if the login fails.
    pub async fn token(&self) -> Result<Option<String>, Status> {
        let Some(login) = &self.login else { return Ok(None) };
        let mut token = login.token.clone().lock_owned().await;
        if token.is_some() {
            return Ok(token.clone());
        }
        let link = self.anonymous().link();
        let request = Strings::of(&login.user, &login.password);
        // Checking a password is slow. The task outlasts an impatient caller, whose next attempt needs the token.
        let logging_in = tokio::spawn(async move {
            let call = link.unary("/etcdserverpb.Auth/Authenticate", request);
            let late = |_| Status::deadline_exceeded("no answer");
            let response: AuthenticateResponse =
                tokio::time::timeout(SOON, call).await.map_err(late)??;
            *token = Some(response.token);
            Ok::<_, Status>(token.clone())
        });
        let result =
            logging_in.await.unwrap_or_else(|error| Err(Status::aborted(error.to_string())));
        result.map_err(|status| Status::unavailable(format!("the login has failed: {status}")))
    }

    async fn forget(&self, refused: &str) {
        if let Some(login) = &self.login {
            login.token.lock().await.take_if(|token| token == refused);
        }
    }
}

/// A plain URL, without a login.
impl From<&str> for Address {
    fn from(url: &str) -> Address {
        Address { url: url.to_owned(), trust: None, login: None }
    }
}

impl From<&String> for Address {
    fn from(url: &String) -> Address {
        url.as_str().into()
    }
}

impl From<&Address> for Address {
    fn from(address: &Address) -> Address {
        address.clone()
    }
}

/// A gRPC connection that adds its user's token to each call. It closes when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Link {
    channel: Channel,
    address: Option<Arc<Address>>,
}

impl Link {
    pub(crate) async fn unary<A: Message + Default + 'static>(
        self,
        path: &str,
        request: impl Message + 'static,
    ) -> Result<A, Status> {
        let mut grpc = tonic::client::Grpc::new(self);
        let path = path.try_into().expect("a path");
        let call = grpc.unary(Request::new(request), path, tonic_prost::ProstCodec::default());
        Ok(call.await?.into_inner())
    }

    async fn send(self, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let token = match &self.address {
            Some(address) => address.token().await?,
            None => None,
        };
        if let Some(token) = &token {
            request.headers_mut().insert("token", token.parse().expect("a token is printable"));
        }
        let response = self.channel.oneshot(request).await;
        let response = response.map_err(|error| Status::from_error(Box::new(error)))?;
        if let Some((address, token)) = self.address.zip(token)
            && let Some(refusal) = Status::from_header_map(response.headers())
            && refusal.message().ends_with(INVALID_TOKEN)
        {
            address.forget(&token).await;
        }
        Ok(response)
    }
}

impl From<Channel> for Link {
    fn from(channel: Channel) -> Link {
        Link { channel, address: None }
    }
}

impl Service<http::Request<Body>> for Link {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    /// Each call waits for the channel by itself.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}
