//! Finds the address of an endpoint at which a member answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Uri;
use tokio::time::sleep;
use tonic::Status;

use super::addresses::{Addresses, UNRESOLVED, with_default_port};
use super::silent;
use crate::dial::{Connector, Io};
use crate::error::root_cause;

/// The head start of each address over the next.
const STAGGER: Duration = Duration::from_millis(250);

/// Clones share the order of the addresses.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub connector: Connector,
    pub addresses: Arc<Addresses>,
}

impl Dialer {
    pub fn new(connector: Connector) -> Dialer {
        Dialer { connector, addresses: Arc::default() }
    }

    pub async fn dial(&self, url: &Uri, address: SocketAddr) -> Result<Box<dyn Io>, Status> {
        let stream = (self.connector.dial)(url.clone(), address).await;
        stream.map_err(|error| match self.connector.takes_address {
            true => Status::unavailable(with_default_port(url, root_cause(&error))),
            // The application's connector chooses the port.
            false => Status::unavailable(root_cause(&error)),
        })
    }

    pub async fn look_up(&self, url: &Uri) -> Result<Vec<SocketAddr>, Status> {
        match self.connector.takes_address {
            true => self.addresses.of(url).await,
            false => Ok(vec![UNRESOLVED]),
        }
    }

    /// The first success of `open` at an address of `url`. Each call begins at another address, because a member that
    /// hangs still accepts connections.
    pub async fn at_any<T, F>(&self, url: &Uri, open: impl Fn(SocketAddr) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.race(self.look_up(url).await?, |_, _| true, open).await
    }

    /// As [`Dialer::at_any`]. An address joins slow ones only if it `may_join` each earlier one.
    pub async fn race<T, F>(
        &self,
        mut untried: Vec<SocketAddr>,
        may_join: impl Fn(SocketAddr, SocketAddr) -> bool,
        open: impl Fn(SocketAddr) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut tried = Vec::new();
        let mut next = 0;
        let mut running = FuturesUnordered::new();
        loop {
            if next < untried.len() {
                let address = untried.remove(next);
                tried.push(address);
                self.addresses.avoid(address);
                running.push(open(address));
            }
            let joining =
                untried.iter().position(|it| tried.iter().all(|earlier| may_join(*it, *earlier)));
            tokio::select! {
                biased;
                opened = running.next() => match opened.unwrap_or_else(|| Err(silent())) {
                    Err(_) if untried.len() + running.len() > 0 => next = 0,
                    opened => return opened,
                },
                () = sleep(STAGGER), if joining.is_some() => next = joining.unwrap_or(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[tokio::test]
    async fn a_failure_names_the_port_that_the_endpoint_leaves_out() {
        let refuse = |_, _| async { Err::<tokio::net::TcpStream, _>(io::Error::other("refused")) };
        let dialer = Dialer::new(Connector::new(refuse));
        for (url, expected) in [
            ("http://a", "the endpoint has no port, so 80 was tried: refused"),
            ("https://[::1]", "the endpoint has no port, so 443 was tried: refused"),
            ("http://a:80", "refused"),
        ] {
            let url = Uri::from_static(url);
            let failure = dialer.dial(&url, UNRESOLVED).await.err().expect("it is refused");
            assert_eq!(failure.message(), expected);
            assert_eq!(with_default_port(&url, expected.to_owned()), expected);
        }
    }
}
