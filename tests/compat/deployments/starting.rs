//! A member whose start takes long answers probes and stops at SIGTERM.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_harness::Exit;
use holdfast_harness::ports::Port;
use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::member::{Fixture, HOLDFAST, Member};
use super::{PLAIN, URLS};

const LIMIT: Duration = Duration::from_secs(30);

fn start(fixture: &Fixture, metrics: &Port) -> Member {
    let metrics = format!("--listen-metrics-urls http://127.0.0.1:{}", metrics.number());
    fixture.start(Path::new(HOLDFAST), &format!("{URLS} --data-dir DIR/data {metrics}"))
}

/// The whole response to a GET, as soon as the port is open.
fn get(port: &Port, path: &str) -> String {
    let until = Instant::now() + LIMIT;
    let mut stream = loop {
        match TcpStream::connect(("127.0.0.1", port.number())) {
            Ok(stream) => break stream,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    stream.set_read_timeout(Some(LIMIT)).expect("a socket");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("the member responds");
    answer
}

#[test]
fn probes_and_sigterm_are_answered_while_data_load() {
    let (fixture, metrics) = (Fixture::new(), Port::reserve());
    let member = start(&fixture, &metrics);
    assert!(fixture.is_served(PLAIN), "{}", member.log());
    assert!(get(&metrics, "/readyz/non_learner").starts_with("HTTP/1.1 200"));
    member.stop();

    // Opening a named pipe blocks, so the state loads for ever.
    let (file, kept) = (fixture.path("data/state/CURRENT"), fixture.path("kept"));
    std::fs::rename(&file, &kept).expect("the state has this file");
    mknodat(CWD, &file, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
    let member = start(&fixture, &metrics);
    for (path, status, text) in [
        ("/livez", 200, "ok\n"),
        ("/readyz", 503, "the member is starting"),
        ("/health", 503, "STARTING"),
        ("/metrics", 200, "etcd_server_has_leader 0"),
    ] {
        let answer = get(&metrics, path);
        let is_expected =
            answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(text);
        assert!(is_expected, "{path}: {answer}");
    }
    assert_eq!(member.stop(), Exit::Code(0));

    std::fs::rename(&kept, &file).expect("the folder is writable");
    let member = start(&fixture, &metrics);
    assert!(fixture.is_served(PLAIN), "{}", member.log());
}
