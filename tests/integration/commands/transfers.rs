//! `elections transfer` between `holdfast elect` processes and other candidates.

use std::process::Stdio;

use bytes::Bytes;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, PutRequest};
use holdfast_messages::pb::holdfastpb::RequestReleaseRequest;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tonic::transport::Channel;

use crate::{
    LIMIT, PRINTS_TERM, Running, code, holder, holdfast, lock, member, member_with, queued, run,
    signal,
};

/// The candidates of the election `e`, in the order of the queue.
struct Election {
    at: String,
    channel: Channel,
    keys: Vec<Bytes>,
}

impl Election {
    fn new(at: &str, channel: Channel) -> Election {
        Election { at: at.to_owned(), channel, keys: Vec::new() }
    }

    /// Adds a candidate with the owner `name`, and `name:1` as its value.
    async fn join(&mut self, name: &str) -> Running {
        let value = format!("{name}:1");
        // A transfer is no loss, so the job gets TERM in spite of --on-lost.
        let flags = ["elect", "e", &value, "--owner", name, "--on-lost=kill"];
        let mut command =
            holdfast(&self.at, &[&flags[..], &["--", "sh", "-c", PRINTS_TERM]].concat());
        let mut running = Running::start(command.stderr(Stdio::piped()));
        self.keys.push(queued(&self.channel, "e", &self.keys).await);
        if self.keys.len() == 1 {
            running.line().await.expect("the first one leads");
        }
        running
    }

    /// Returns the exit code and all output.
    async fn transfer(&self, flags: &[&str]) -> (Option<i32>, String) {
        let output = run(&self.at, &[&["elections", "transfer", "e"], flags].concat()).await;
        (code(&output), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }
}

#[tokio::test]
async fn waiters_go_to_the_back_and_the_leader_stops_its_job_in_good_order() {
    let (cluster, at) = member().await;
    let mut election = Election::new(&at, cluster.channel(0));
    let mut first = election.join("a").await;
    let _passed = election.join("b").await;
    let mut chosen = election.join("c").await;
    let _behind = election.join("d").await;

    let (exit, text) = election.transfer(&["--to=x"]).await;
    assert!(exit == Some(1) && text.contains("d (value d:1, token "), "{text}");
    let (exit, text) = election.transfer(&["--to=c:1"]).await;
    assert!(exit == Some(0) && text.starts_with("c (value c:1, token "), "{text}");
    first.expect_line("TERM").await;
    assert_eq!(first.code().await, Some(74));
    chosen.expect_line(std::str::from_utf8(&election.keys[2]).unwrap()).await;
    let waiters = lock(&election.channel, "e").await.waiters;
    assert_eq!(waiters.iter().map(|it| &it.owner).collect::<Vec<_>>(), ["d", "b"]);
    assert_eq!(election.transfer(&["--to=c"]).await.0, Some(0), "it leads already");
}

#[tokio::test]
async fn the_leader_stays_if_a_waiter_does_not_yield_or_the_target_is_silent() {
    let (cluster, at) = member().await;
    let mut election = Election::new(&at, cluster.channel(0));
    let _leader = election.join("a").await;
    let grant = LeaseGrantRequest { ttl: 600, id: 1 };
    LeaseClient::new(cluster.channel(0)).lease_grant(grant).await.unwrap();
    let recipe = PutRequest { key: "e/1".into(), lease: 1, ..PutRequest::default() };
    KvClient::new(cluster.channel(0)).put(recipe).await.unwrap();
    election.keys.push("e/1".into());
    let target = election.join("c").await;

    let (exit, text) = election.transfer(&["--to=c", "--wait=300ms"]).await;
    assert!(exit == Some(1) && text.contains("key e/1 (token "), "{text}");
    assert!(text.contains("does not yield"), "{text}");
    signal(&target.child, Signal::STOP);
    let (exit, text) = election.transfer(&["--to=c"]).await;
    // On a busy machine its lease may expire first.
    let is_named = text.starts_with("holdfast: c (value c:1") || text.contains("no candidate has");
    assert!(exit == Some(1) && is_named, "{text}");
    let leader = holder(&election.channel, "e").await;
    assert_eq!((leader.owner.as_str(), leader.asked), ("a", None));
}

#[tokio::test]
async fn a_leader_only_reports_other_release_requests() {
    let (cluster, at) = member_with(&[]).await;
    let mut election = Election::new(&at, cluster.channel(0));
    let (mut leader, mut next) = (election.join("a").await, election.join("b").await);
    let (name, by, reason) = ("e".into(), "ops".into(), "please".into());
    let request = RequestReleaseRequest { name, token: 0, by, reason };
    LocksClient::new(cluster.channel(0)).request_release(request).await.unwrap();
    let mut messages = BufReader::new(leader.child.stderr.take().unwrap()).lines();
    let message = tokio::time::timeout(LIMIT, messages.next_line()).await.unwrap().unwrap();
    assert_eq!(message.unwrap(), "holdfast: ops asks for the lock e: please");
    let wait = run(&at, &["lock", "e", "--wait=1s", "--", "true"]).await;
    assert_eq!(code(&wait), Some(75));
    assert_eq!(holder(&election.channel, "e").await.owner, "a");

    assert_eq!(election.transfer(&["--to=b:1"]).await.0, Some(0));
    leader.expect_line("TERM").await;
    next.line().await.expect("it leads");
    let listed = run(&at, &["elections"]).await;
    assert!(listed.stdout.ends_with(b" b:1\n"), "{listed:?}");
}

#[tokio::test]
async fn leadership_moves_between_a_command_and_a_library() {
    let (cluster, at) = member().await;
    let mut election = Election::new(&at, cluster.channel(0));
    let first = election.join("a").await;
    let client = holdfast_client::Config::default().endpoints([&at]).connect().await.unwrap();
    let (terms, mut started) = tokio::sync::mpsc::unbounded_channel();
    let leads = client.election("e").value("library").lead(async |term| {
        terms.send(term.token()).unwrap();
        std::future::pending::<()>().await;
    });
    let transfers = async {
        election.keys.push(queued(&election.channel, "e", &election.keys).await);
        let mut last = election.join("c").await;
        assert_eq!(election.transfer(&["--to=library"]).await.0, Some(0));
        assert_eq!(first.code().await, Some(74));
        assert_eq!(started.recv().await, Some(holder(&election.channel, "e").await.token));
        assert_eq!(election.transfer(&["--to=c"]).await.0, Some(0));
        last.line().await.expect("it leads");
    };
    tokio::select! {
        ended = leads => panic!("the library has stopped to campaign: {ended:?}"),
        () = transfers => {}
    }
}
