//! Holders keep their locks and waiters their places through outages, and no command stays at a lost member.

use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_harness::Cluster;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{AlarmRequest, AlarmType};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::{LIMIT, Proxy, Running, WAITS, holdfast, member, queued, revoke};

/// Both commands, on the names `a` and `b`.
const COMMANDS: [&[&str]; 2] = [&["lock", "a"], &["elect", "b", "v"]];

/// A holder and two waiters.
struct Queue {
    commands: Vec<Running>,
    keys: Vec<Bytes>,
}

impl Queue {
    async fn start(channel: &Channel, at: [&str; 3], command: &[&str], flags: &[&str]) -> Queue {
        let mut queue = Queue { commands: Vec::new(), keys: Vec::new() };
        for at in at {
            queue
                .commands
                .push(Running::spawn(at, &[command, flags, &["--", "sh", "-c", WAITS]].concat()));
            queue.keys.push(queued(channel, command[1], &queue.keys).await);
        }
        queue.commands[0].line().await.expect("the holder prints its key");
        queue
    }

    /// The holder still has the lock, and the waiters follow with the keys that they had.
    async fn expect_turns(self) {
        for (turn, (mut running, key)) in self.commands.into_iter().zip(self.keys).enumerate() {
            if turn > 0 {
                running.expect_line(std::str::from_utf8(&key).unwrap()).await;
            }
            running.unblock().await;
            running.expect_line("done").await;
            assert_eq!(running.code().await, Some(0));
        }
    }
}

#[tokio::test]
async fn holders_and_waiters_outlast_a_member_that_is_away_for_a_while() {
    let (mut cluster, at) = member().await;
    let channel = cluster.channel(0);
    let flags = ["--ttl=1m", "--wait=10m"];
    let queues =
        join_all(COMMANDS.map(|command| Queue::start(&channel, [&at; 3], command, &flags))).await;
    cluster.kill(0);
    // Longer than the default of --command-timeout.
    sleep(Duration::from_secs(8)).await;
    cluster.restart(0).await;
    join_all(queues.into_iter().map(Queue::expect_turns)).await;
}

#[tokio::test]
async fn waiters_keep_their_places_through_an_outage_that_is_longer_than_their_ttl() {
    let (mut cluster, at) = member().await;
    let mut waiters = Vec::new();
    for command in COMMANDS {
        let mut holder =
            Running::spawn(&at, &[command, &["--ttl=1m", "--", "sh", "-c", WAITS]].concat());
        let first = holder.line().await.expect("the key");
        let mut waiter = holdfast(&at, &[command, &["--ttl=6s", "--", "sh", "-c", WAITS]].concat());
        let waiter = Running::start(waiter.stderr(Stdio::piped()));
        let second = queued(&cluster.channel(0), command[1], &[first.clone().into()]).await;
        waiters.push(Queue { commands: vec![holder, waiter], keys: vec![first.into(), second] });
    }
    cluster.kill(0);
    for queue in &mut waiters {
        let mut messages = BufReader::new(queue.commands[1].child.stderr.take().unwrap()).lines();
        let message =
            timeout(LIMIT, messages.next_line()).await.expect("a message").unwrap().unwrap();
        assert!(message.contains("unreachable") && message.ends_with("still waiting"), "{message}");
    }
    sleep(Duration::from_secs(4)).await;
    cluster.restart(0).await;
    join_all(waiters.into_iter().map(Queue::expect_turns)).await;
}

#[tokio::test]
async fn closed_connections_change_nothing() {
    let (cluster, at) = member().await;
    let keeps = async |command: &[&str]| {
        let proxy = Proxy::start(&at).await;
        let through = proxy.address();
        let queue =
            Queue::start(&cluster.channel(0), [&through, &through, &at], command, &[]).await;
        for _ in 0..3 {
            sleep(Duration::from_millis(500)).await;
            proxy.close_connections();
        }
        queue.expect_turns().await;
    };
    join_all(COMMANDS.map(keeps)).await;
}

#[tokio::test]
async fn a_holder_replaces_a_connection_that_stays_silent() {
    let (_cluster, at) = member().await;
    let keeps = async |command: &[&str]| {
        let proxy = Proxy::start(&at).await;
        let mut running =
            Running::spawn(&proxy.address(), &[command, &["--", "sh", "-c", WAITS]].concat());
        running.line().await.expect("the key");
        proxy.silence();
        proxy.recover();
        // Longer than the job would last without a renewal.
        sleep(Duration::from_secs(8)).await;
        running.unblock().await;
        assert_eq!(running.code().await, Some(0));
    };
    join_all(COMMANDS.map(keeps)).await;
}

#[tokio::test]
async fn a_full_store_ends_no_hold() {
    let (cluster, at) = member().await;
    let (channel, proxy) = (cluster.channel(0), Proxy::start(&at).await);
    let through = proxy.address();
    let queues = COMMANDS.map(|command| Queue::start(&channel, [&through; 3], command, &[]));
    let queues = join_all(queues).await;
    let request = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    MaintenanceClient::new(channel.clone()).alarm(request).await.expect("the member responds");
    proxy.close_connections();
    // Longer than the job would last without a renewal.
    sleep(Duration::from_secs(8)).await;
    join_all(queues.into_iter().map(Queue::expect_turns)).await;
}

#[tokio::test]
async fn waiters_and_watches_leave_a_member_that_falls_silent() {
    let (cluster, at) = member().await;
    let moves = async |command: &[&str]| {
        let mut holder = Running::spawn(&at, &[command, &["--", "sh", "-c", WAITS]].concat());
        let key = holder.line().await.expect("the key");
        let proxy = Proxy::start(&at).await;
        let endpoints = format!("{},{at}", proxy.address());
        let mut watch = Running::spawn(&endpoints, &["locks", "watch", command[1], "--json"]);
        watch.line().await.expect("the present state");
        let mut waiter =
            Running::spawn(&endpoints, &[command, &["--ttl=1h", "--", "sh", "-c", WAITS]].concat());
        queued(&cluster.channel(0), command[1], &[key.clone().into()]).await;
        proxy.silence();
        holder.unblock().await;
        let followed = async { while watch.line().await.expect("it follows").contains(&key) {} };
        // Less than the 20 s after which the connection itself fails.
        let followed = timeout(Duration::from_secs(15), followed);
        // The longest TTL counts as 60 s, so the waiter's renewal is due after 15 s, and late after 10 s more.
        let granted = timeout(2 * LIMIT, waiter.lines.next_line());
        let (followed, granted) = tokio::join!(followed, granted);
        followed.expect("the watch moves to the next endpoint");
        granted.expect("the waiter moves too").unwrap().expect("the standby takes over");
    };
    join_all(COMMANDS.map(moves)).await;
}

#[tokio::test]
async fn waiters_and_watches_leave_a_member_without_a_leader() {
    let (mut cluster, proxies) = behind_peer_proxies(3, &[]).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let [at, follower] =
        [leader, lost].map(|member| format!("127.0.0.1:{}", cluster.client_port(member)));
    let (both, channel) = (format!("{follower},{at}"), cluster.channel(leader));
    let queues =
        COMMANDS.map(|command| Queue::start(&channel, [&at, &both, &at], command, &["--ttl=1h"]));
    let queues = join_all(queues).await;
    let mut watch = Running::spawn(&both, &["locks", "watch", "a", "--json"]);
    let first = watch.line().await.expect("the present state");
    proxies[lost].silence();
    join_all(queues.into_iter().map(Queue::expect_turns)).await;
    assert_ne!(watch.line().await.expect("it follows the other endpoint"), first);
}

/// A cluster, and for each member the proxy through which its peers reach it.
pub async fn behind_peer_proxies(size: usize, flags: &[&str]) -> (Cluster, Vec<Proxy>) {
    let program =
        if crate::is_etcd() { holdfast_harness::program::etcd() } else { crate::program() };
    let mut cluster = Cluster::prepare_program(program, size, flags);
    let mut proxies = Vec::new();
    for member in 0..size {
        let proxy = Proxy::start(&format!("127.0.0.1:{}", cluster.peer_port(member))).await;
        cluster.advertise_peer(member, &proxy.url());
        proxies.push(proxy);
    }
    cluster.start_all().await;
    (cluster, proxies)
}

/// The followers still receive the leader's messages, so they have a leader.
#[tokio::test]
async fn waiters_leave_a_member_that_cannot_reach_its_leader() {
    let (mut cluster, proxies) = behind_peer_proxies(2, &["--election-timeout=3000"]).await;
    let leader = cluster.leader().await;
    let [at, follower] =
        [leader, 1 - leader].map(|member| format!("127.0.0.1:{}", cluster.client_port(member)));
    let (both, channel) = (format!("{follower},{at}"), cluster.channel(leader));
    let queues =
        COMMANDS.map(|command| Queue::start(&channel, [&at, &both, &at], command, &["--ttl=1m"]));
    let queues = join_all(queues).await;
    proxies[leader].silence();
    join_all(queues.into_iter().map(Queue::expect_turns)).await;
}

#[tokio::test]
async fn a_release_whose_answer_is_lost_is_not_reported_as_a_loss() {
    let (cluster, at) = member().await;
    let proxy = Proxy::start(&at).await;
    let endpoints = format!("{},{at}", proxy.address());
    let mut running =
        Running::spawn(&endpoints, &["elect", "a", "v", "--ttl=1h", "--", "sh", "-c", WAITS]);
    let key = running.line().await.expect("the key");
    proxy.silence();
    running.unblock().await;
    running.expect_line("done").await;
    // The wrapper cannot tell this from its own first attempt.
    revoke(&cluster.channel(0), &key).await;
    assert_eq!(running.code().await, Some(0));
}
