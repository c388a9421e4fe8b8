//! A load generator for ZooKeeper, with the closed loops of `holdfast bench`. `rivals.py` builds and runs it.
//!
//! ```text
//! zookeeper put|lock CLIENTS SECONDS ADDRESS...        prints the operations per second
//! ```

#![allow(clippy::disallowed_methods, reason = "it measures real time")]

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const WARMUP: Duration = Duration::from_secs(1);
const VALUE: [u8; 256] = [7; 256];

// Operations, flags and errors of ZooKeeper's protocol.
const CREATE: i32 = 1;
const DELETE: i32 = 2;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const GET_CHILDREN: i32 = 8;
const PERSISTENT: i32 = 0;
const EPHEMERAL_SEQUENTIAL: i32 = 3;
const ALL_PERMISSIONS: i32 = 31;
const ANY_VERSION: i32 = -1;
const NO_NODE: i32 = -101;
const NODE_EXISTS: i32 = -110;

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn buffer(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&int(bytes.as_ref().len() as i32), bytes.as_ref()].concat()
}

fn read_int(from: &mut impl Read) -> io::Result<i32> {
    let mut bytes = [0; 4];
    from.read_exact(&mut bytes)?;
    Ok(i32::from_be_bytes(bytes))
}

fn read_buffer(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; read_int(from)?.try_into().map_err(io::Error::other)?];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

struct Session(BufReader<TcpStream>);

impl Session {
    fn open(address: &str) -> io::Result<Session> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        // Protocol version and last transaction, timeout in milliseconds, session, password.
        stream
            .write_all(&buffer([vec![0; 12], int(30_000), vec![0; 8], buffer([0; 16])].concat()))?;
        read_buffer(&mut stream)?;
        Ok(Session(BufReader::new(stream)))
    }

    /// Returns the body of the answer, which is empty after an error that the recipes expect.
    fn call(&mut self, operation: i32, fields: &[Vec<u8>]) -> io::Result<Vec<u8>> {
        self.0.get_mut().write_all(&buffer([int(1), int(operation), fields.concat()].concat()))?;
        let answer = read_buffer(&mut self.0)?;
        match (operation, read_int(&mut &answer[12..])?) {
            (_, 0) | (CREATE, NODE_EXISTS) | (GET_DATA, NO_NODE) => Ok(answer[16..].to_vec()),
            (_, error) => Err(io::Error::other(format!("operation {operation}: error {error}"))),
        }
    }

    fn create(&mut self, path: &str, flags: i32) -> io::Result<Vec<u8>> {
        let acl = [int(1), int(ALL_PERMISSIONS), buffer("world"), buffer("anyone")].concat();
        self.call(CREATE, &[buffer(path), buffer(""), acl, int(flags)])
    }

    /// ZooKeeper's lock recipe: each waiter watches the one before it.
    fn lock_and_unlock(&mut self) -> io::Result<()> {
        let own = read_buffer(&mut &self.create("/lock/", EPHEMERAL_SEQUENTIAL)?[..])?;
        loop {
            let children = self.call(GET_CHILDREN, &[buffer("/lock"), vec![0]])?;
            let (mut children, mut before) = (&children[..], None);
            for _ in 0..read_int(&mut children)? {
                let path = [&b"/lock/"[..], &read_buffer(&mut children)?].concat();
                before = before.max((path < own).then_some(path));
            }
            let Some(before) = before else { break };
            if !self.call(GET_DATA, &[buffer(before), vec![1]])?.is_empty() {
                // The event of its deletion.
                read_buffer(&mut self.0)?;
            }
        }
        self.call(DELETE, &[buffer(own), int(ANY_VERSION)]).map(drop)
    }
}

/// Returns how many operations the client completed within `measured`.
fn run_client(
    is_lock: bool,
    number: usize,
    address: &str,
    measured: std::ops::Range<Instant>,
) -> io::Result<u64> {
    let mut session = Session::open(address)?;
    let path = if is_lock { "/lock".to_owned() } else { format!("/key-{number}") };
    session.create(&path, PERSISTENT)?;
    let mut operations = 0;
    while Instant::now() < measured.end {
        if is_lock {
            session.lock_and_unlock()?;
        } else {
            session.call(SET_DATA, &[buffer(&path), buffer(VALUE), int(ANY_VERSION)])?;
        }
        operations += u64::from(measured.contains(&Instant::now()));
    }
    Ok(operations)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, case, clients, seconds, addresses @ ..] = &arguments[..] else {
        return Err("usage: zookeeper put|lock CLIENTS SECONDS ADDRESS...".into());
    };
    let (is_lock, seconds) = (case == "lock", seconds.parse()?);
    let start = Instant::now() + WARMUP;
    let end = start + Duration::from_secs(seconds);
    let spawn = |(number, address): (usize, String)| {
        std::thread::spawn(move || run_client(is_lock, number, &address, start..end))
    };
    let clients: Vec<_> =
        (0..clients.parse()?).zip(addresses.iter().cloned().cycle()).map(spawn).collect();
    let mut operations = 0;
    for client in clients {
        operations += client.join().map_err(|_| "a client panicked")??;
    }
    println!("{}", operations / seconds);
    Ok(())
}
