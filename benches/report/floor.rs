//! The least work that a replicated write needs: a member passes it on, syncs it and answers. `floor.py` builds and runs it.
//!
//! ```text
//! floor WRITE_BYTES LOG_FILE PORT [FOLLOWER_PORT...]
//! ```
//!
//! It prints a line once it listens, and serves one connection.

#![allow(clippy::disallowed_methods, reason = "it uses real sockets and files")]

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;

/// Writes overwrite this space in a circle, so that a sync need not record a new size of the file.
const LOG_BYTES: usize = 16 << 20;

fn connect(port: &str) -> Result<TcpStream, Box<dyn Error>> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port.parse()?))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn serve(
    mut caller: TcpStream,
    followers: &mut [TcpStream],
    log: &File,
    write_bytes: usize,
) -> io::Result<()> {
    let mut entry = vec![0; write_bytes];
    for offset in (0..LOG_BYTES - write_bytes).step_by(write_bytes).cycle() {
        match caller.read_exact(&mut entry) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            result => result?,
        }
        for follower in followers.iter_mut() {
            follower.write_all(&entry)?;
        }
        log.write_all_at(&entry, offset as u64)?;
        log.sync_data()?;
        // Raft would answer after the first follower, but for the same CPU time.
        for follower in followers.iter_mut() {
            follower.read_exact(&mut [0])?;
        }
        caller.write_all(&[0])?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [write_bytes, path, port, follower_ports @ ..] = arguments.as_slice() else {
        return Err("usage: floor WRITE_BYTES LOG_FILE PORT [FOLLOWER_PORT...]".into());
    };
    let mut log = File::create(path)?;
    // After one large write, the kernel would keep large pages, of which each sync writes a whole one.
    for _ in 0..LOG_BYTES / 4096 {
        log.write_all(&[0; 4096])?;
    }
    log.sync_all()?;
    let mut followers: Vec<TcpStream> =
        follower_ports.iter().map(|port| connect(port)).collect::<Result<_, _>>()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse()?))?;
    println!("listening");
    let (caller, _) = listener.accept()?;
    caller.set_nodelay(true)?;
    Ok(serve(caller, &mut followers, &log, write_bytes.parse()?)?)
}
