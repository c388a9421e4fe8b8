//! A TCP proxy on loopback that delays all bytes, as a long cable does. `network.py` builds and runs it.
//!
//! ```text
//! delay MICROSECONDS_EACH_WAY LISTENING_PORT:TARGET_PORT...
//! ```

#![allow(clippy::disallowed_methods, reason = "it delays in real time")]

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// How many reads may be under way in one direction.
const MAX_CHUNKS: usize = 1_024;

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        // An error means that this end is closed, which the shutdown passes on.
        let _ = chunks.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        to.shutdown(Shutdown::Both)
    });
}

fn serve(listener: &TcpListener, target: u16, delay: Duration) -> io::Result<()> {
    loop {
        let (near, _) = listener.accept()?;
        // The member may not have started yet.
        let Ok(far) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)) else { continue };
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        forward(near.try_clone()?, far.try_clone()?, delay);
        forward(far, near, delay);
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let delay = Duration::from_micros(arguments.next().ok_or("the delay is missing")?.parse()?);
    let mut servers = Vec::new();
    for ports in arguments {
        let (port, target) = ports.split_once(':').ok_or("ports are given as PORT:PORT")?;
        let (listener, target) =
            (TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse()?))?, target.parse()?);
        servers.push(thread::spawn(move || serve(&listener, target, delay)));
    }
    println!("listening");
    servers.into_iter().try_for_each(|server| Ok(server.join().map_err(|_| "a panic")??))
}
