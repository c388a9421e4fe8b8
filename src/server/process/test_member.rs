//! `holdfast test-member`: a cluster of one for the tests of an application, which the three libraries start.
//!
//! It prints its endpoint, and then answers each command on its standard input with `ok` or a reason. It has no files,
//! and ends with its input or its parent. So nothing remains of it, however the test ends.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, FromArgMatches};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::listeners::{Listener, Listeners, Protocols, Socket};
use super::{Server, max_client_connections, platform, ports, settings};
use crate::config::ServerArgs;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_base::vfs::MemVfs;
use holdfast_lock::inspect::locks;
use holdfast_lock::release;
use holdfast_node::{Caller, Node, Platform};
use holdfast_sled_store::MemoryEngines;
use holdfast_state_machine::{Force, Release};

/// A forked child of the test can keep the input open, so the parent is checked too.
const PARENT_INTERVAL: Duration = Duration::from_millis(100);

type Failure = Box<dyn std::error::Error>;

/// Runs the member until it is no longer needed.
///
/// # Errors
///
/// Why it could not start or continue.
pub async fn run_test_member() -> Result<(), Failure> {
    let parent = rustix::process::getppid();
    let (front, back) =
        (TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?);
    let (url, target) = (format!("http://{}", front.local_addr()?), back.local_addr()?);
    // The short election timeout allows a TTL of one second.
    let flags = ["", "--election-timeout=500", "--advertise-client-urls", &url];
    let flags = ServerArgs::augment_args(clap::Command::default()).try_get_matches_from(flags)?;
    let config = ServerArgs::from_arg_matches(&flags)?.check_with([], 1)?;
    let vfs = Arc::new(MemVfs::default());
    let platform = Platform { engines: Arc::new(MemoryEngines(vfs.clone())), vfs, ..platform() };
    let clients = vec![Listener { socket: Socket::Tcp(back), protocols: Protocols::Plain }];
    let listeners = Listeners { clients, http: Vec::new(), peers: Vec::new() };
    let ports = ports(listeners, max_client_connections()?);
    let server = Server::start(&config, &settings(&config), platform, ports).await?;
    let (node, interrupted) = (server.member.node.clone(), watch::Sender::new(false));
    let orphaned = async {
        while rustix::process::getppid() == parent {
            tokio::time::sleep(PARENT_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = server.run(std::future::pending()) => Ok(ended?),
        ended = relay(front, target, &interrupted) => Ok(ended?),
        ended = obey(&node, &url, &interrupted) => ended,
        () = orphaned => Ok(()),
    }
}

async fn obey(node: &Node, url: &str, interrupted: &watch::Sender<bool>) -> Result<(), Failure> {
    node.recovered().await?;
    writeln!(io::stdout(), "{url}")?;
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let done = match line.split_once(' ').unwrap_or((&line, "")) {
            ("take", name) => take(node, name).await,
            (command @ ("interrupt" | "resume"), "") => {
                interrupted.send_replace(command == "interrupt");
                Ok(())
            }
            _ => Err("the commands are: take NAME_IN_HEX, interrupt, resume".into()),
        };
        writeln!(io::stdout(), "{}", done.map_or_else(|it| it.to_string(), |()| "ok".to_owned()))?;
    }
    Ok(())
}

/// Takes a lock from all its holders, as an operator does by force.
async fn take(node: &Node, hex: &str) -> Result<(), Failure> {
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2).unwrap_or_default(), 16);
    let name: Bytes = (0..hex.len()).step_by(2).map(byte).collect::<Result<_, _>>()?;
    let queue = locks::get(node, &name).await?.queue;
    if !queue.iter().any(|place| place.holds) {
        return Err("the lock has no holder".into());
    }
    for holder in queue.iter().filter(|place| place.holds) {
        let forced = Some(Force { by: "the test".to_owned(), reason: "taken away".to_owned() });
        let (token, client) = (holder.record.create_revision(), Some(String::new()));
        let release = Release { name: name.clone(), token, forced, lease: LeaseId::NONE, client };
        release::release(node, Caller::default(), release).await?;
    }
    Ok(())
}

/// Passes connections on to `target`, and closes them while they are `interrupted`.
async fn relay(
    front: TcpListener,
    target: SocketAddr,
    interrupted: &watch::Sender<bool>,
) -> io::Result<()> {
    loop {
        let ((mut client, _), mut interrupted) = (front.accept().await?, interrupted.subscribe());
        let copy = async move {
            let mut member = TcpStream::connect(target).await?;
            client.set_nodelay(true).and(member.set_nodelay(true))?;
            tokio::io::copy_bidirectional(&mut client, &mut member).await
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = until_true(&mut interrupted) => {}
                // The client sees an error as the end of its connection.
                _ = copy => {}
            }
        });
    }
}
