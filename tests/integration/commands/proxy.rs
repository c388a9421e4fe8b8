//! A proxy to a member. It can close its connections, or become a black hole, in which they stay open and no data
//! passes.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub struct Proxy {
    address: SocketAddr,
    /// Whether the present connections are silent. Dropping the sender closes them.
    silent: Arc<Mutex<watch::Sender<bool>>>,
    /// Keeps connections open that are silent for good.
    forgotten: Vec<watch::Sender<bool>>,
}

impl Proxy {
    /// Passes connections on to `target` until it is silenced. To be called inside a tokio runtime.
    pub async fn start(target: &str) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it has an address");
        let silent = Arc::new(Mutex::new(watch::Sender::new(false)));
        let (target, shared) = (target.to_owned(), Arc::downgrade(&silent));
        tokio::spawn(async move {
            while let (Ok((client, _)), Some(silent)) = (listener.accept().await, shared.upgrade())
            {
                tokio::spawn(pass(client, target.clone(), silent.lock().unwrap().subscribe()));
            }
        });
        Proxy { address, silent, forgotten: Vec::new() }
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// From now on no data passes in either direction.
    pub fn silence(&self) {
        self.silent.lock().unwrap().send_replace(true);
    }

    /// Passes new connections on again. The silenced ones stay silent, as behind a firewall that has lost its state.
    pub fn recover(&mut self) {
        self.forgotten
            .push(std::mem::replace(&mut self.silent.lock().unwrap(), watch::Sender::new(false)));
    }

    /// Closes the present connections, as a load balancer does when it reloads.
    pub fn close_connections(&self) {
        *self.silent.lock().unwrap() = watch::Sender::new(false);
    }
}

async fn pass(client: TcpStream, target: String, silent: watch::Receiver<bool>) {
    let Ok(member) = TcpStream::connect(&target).await else { return };
    let (from_client, to_client) = client.into_split();
    let (from_member, to_member) = member.into_split();
    let back = tokio::spawn(copy(from_member, to_client, silent.clone()));
    copy(from_client, to_member, silent).await;
    back.await.expect("copying does not panic");
}

async fn copy(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut silent: watch::Receiver<bool>,
) {
    let mut buffer = [0; 4096];
    loop {
        let read = tokio::select! {
            biased;
            // When the proxy is gone, so are the connections.
            silenced = async { silent.wait_for(|silent| *silent).await.is_ok() } => {
                if silenced {
                    std::future::pending::<()>().await;
                }
                return;
            }
            read = from.read(&mut buffer) => read,
        };
        let Ok(count @ 1..) = read else { return };
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
