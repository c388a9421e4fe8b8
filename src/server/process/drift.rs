//! Looks for [`Drift`]: continuously in a running member, and once for `holdfast check`.
//!
//! `check` cannot open the state, which a running member has locked and which may be large. So the member keeps a copy
//! of the few facts that it needs in a file. The member itself never reads that file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::check::{Findings, sides};
use super::on_another_thread;
use crate::config::{Config, InitialClusterState, flags};
use crate::tls::Side;
use holdfast_base::clock::{Clock, SystemClock};
use holdfast_base::sync::until_true;
use holdfast_base::vfs::{OsVfs, replace_file};
use holdfast_node::{ClusterFacts, DataDir, Drift, Expectations, Node, fetch_members, ping_anew};
use holdfast_raft::dial::Dial;
use holdfast_raft::replica::Identity;

/// In the data directory: [`ClusterFacts`] as JSON.
const FACTS_FILE: &str = "cluster.json";
/// How often a member looks for changes. An idle member wakes at these ticks anyway.
const INTERVAL: Duration = Duration::from_secs(1);

fn expectations(config: &Config) -> Expectations {
    let own = &config.initial_advertise_peer_urls;
    let lists_others = config.initial_cluster.len() > 1;
    let has_own = lists_others || *own != [flags::INITIAL_ADVERTISE_PEER_URLS.spec.default];
    let founds_alone = has_own && config.initial_cluster_state == InitialClusterState::New;
    let uses_list = config.discovery.is_none() && config.bootstrap_error.is_none();
    let listed = config.initial_cluster.iter().flat_map(|(_, urls)| urls.clone());
    Expectations {
        own_urls: has_own.then(|| own.clone()),
        listed_urls: (uses_list && (lists_others || founds_alone)).then(|| listed.collect()),
        accepts_outdated_list: config.founded_mark.is_some(),
        wants_logins: config.root_password_hash.is_some(),
    }
}

/// Keeps the findings of `node` and its file up to date, and logs new findings, until it stops.
pub(super) fn watch(config: &Config, node: Arc<Node>, dial: Arc<dyn Dial>) {
    node.drift.set_expectations(expectations(config));
    let file = config.data_dir.join(FACTS_FILE);
    tokio::spawn(async move {
        let mut stopping = node.replica.stopping();
        tokio::select! {
            () = keep_file(&node, file) => {}
            () = probe_and_log(&node, &dial) => {}
            () = until_true(&mut stopping) => {}
        }
    });
}

async fn next_tick(node: &Node) {
    tokio::time::sleep(node.replica.time_to_tick(INTERVAL)).await;
}

async fn keep_file(node: &Node, file: PathBuf) {
    // Until then the state can be older than the file.
    if node.recovered().await.is_err() {
        return;
    }
    let (mut written, mut has_failed) = (None, false);
    loop {
        let facts = node.drift.cluster_facts();
        if written.as_ref() != Some(&facts) {
            let bytes = serde_json::to_vec(&facts).expect("the facts have no map");
            let path = file.clone();
            match on_another_thread(async move || replace_file(&OsVfs, &path, &bytes)).await {
                Ok(()) => (written, has_failed) = (Some(facts), false),
                Err(_) if has_failed => {}
                Err(error) => {
                    has_failed = true;
                    let file = file.display();
                    tracing::warn!(%file, %error, "cannot write a file for `holdfast check`; trying again");
                }
            }
        }
        next_tick(node).await;
    }
}

async fn probe_and_log(node: &Node, dial: &Arc<dyn Dial>) {
    let mut logged = Vec::new();
    loop {
        next_tick(node).await;
        node.drift.probe_peers(dial).await;
        let found = node.drift.drift();
        for drift in found.iter().filter(|it| !logged.contains(&it.to_string())) {
            tracing::warn!("{}", drift.detailed());
        }
        logged = found.iter().map(Drift::to_string).collect();
    }
}

/// The drift of the member with `config`, which may be running or not. If it has data, this calls the other members.
pub(super) async fn find(config: &Config) -> Findings {
    let mut found = Findings::default();
    if sides(config)[0].as_ref().is_some_and(Side::has_foreign_authority) {
        found.warnings.push(Drift::ForeignAuthority.detailed());
    }
    // `check::faults` reports the errors of these two steps.
    let Ok(Some(me)) = DataDir::identity(&OsVfs, &config.data_dir) else { return found };
    let Some(dial) = super::dialer(config) else { return found };

    let file = config.data_dir.join(FACTS_FILE);
    let mut facts = read_facts(&file, &me).unwrap_or_else(|error| {
        let file = file.display();
        found.warnings.push(format!("{file}: {error}; the member's next start writes it again"));
        ClusterFacts::default()
    });
    let listed = config.initial_cluster.iter().flat_map(|(_, urls)| urls);
    let stored = facts.members.iter().flat_map(|it| &it.peer_urls);
    let urls = BTreeSet::from_iter(listed.chain(stored));
    match fetch_members(me.cluster_id, urls, &dial).await {
        Some(members) => {
            facts.members = members;
            found.warnings.extend(unreachable(&me, &facts, &dial).await);
        }
        None if facts.members.is_empty() && me.member_id != config.member_id() => {
            found.warnings.push(
                "the cluster in this data dir was not bootstrapped with these settings, and no member responds at \
                 their URLs: compare the settings with `holdfast member list`"
                    .to_owned(),
            );
        }
        None if facts.members.len() > 1 => found.warnings.push(
            "no member responds at its peer URL: unless all are stopped, check the network and the certificates"
                .to_owned(),
        ),
        None => {}
    }
    for drift in expectations(config).compare(me.member_id, &facts) {
        match facts.members.len() > 1 && cuts_off(config, &drift) {
            true => found.faults.push(drift.detailed()),
            false => found.warnings.push(drift.detailed()),
        }
    }
    found
}

/// Whether logins are on in the data of the member with `config`. `None` if only its start can show that.
pub(super) fn has_logins(config: &Config) -> Option<bool> {
    let Some(me) = DataDir::identity(&OsVfs, &config.data_dir).ok()? else { return Some(false) };
    let facts = read_facts(&config.data_dir.join(FACTS_FILE), &me).ok()?;
    (!facts.members.is_empty()).then_some(!facts.is_open)
}

/// Empty for data of an earlier release, and for those of a cluster that has not started yet.
fn read_facts(file: &Path, me: &Identity) -> io::Result<ClusterFacts> {
    let facts: ClusterFacts = match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => ClusterFacts::default(),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    Ok(if facts.cluster_id == me.cluster_id { facts } else { ClusterFacts::default() })
}

async fn unreachable(me: &Identity, facts: &ClusterFacts, dial: &Arc<dyn Dial>) -> Vec<String> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    // Behind NAT, a member may not reach its own URL.
    let others = facts.members.iter().filter(|it| it.id != me.member_id && !it.name.is_empty());
    let pings = join_all(others.map(|member| ping_anew(me, member, dial, &clock))).await;
    pings.into_iter().filter_map(Result::err).map(|drift| drift.detailed()).collect()
}

/// Whether the others call this member only with TLS and it takes calls only without, or the reverse.
fn cuts_off(config: &Config, drift: &Drift) -> bool {
    let Drift::PeerUrls { stored } = drift else { return false };
    let is_secure = |url: &String| url.starts_with("https:");
    let advertised = config.initial_advertise_peer_urls.iter().map(is_secure);
    let mut offered = config.listen_peer.iter().map(|it| it.is_secure).chain(advertised);
    !offered.any(|offer| stored.iter().any(|url| is_secure(url) == offer))
}
