//! Stops a *false founder*: a member that has begun an empty cluster although its cluster exists.
//!
//! A founder without data asks only the members in its flags, which may all have left. But the present members ping
//! its address, so it examines their pings before it refuses them:
//!
//! - While it waits for other founders, such a ping keeps it from founding a cluster until it restarts.
//! - If it has founded one, it marks its data directory, notifies the other founders, and stops.
//! - In between it follows no leader of the older cluster, in which it would have its old id.
//!
//! A member that has joined, was restored, or has applied a change of membership is never stopped. [`evidence`] has
//! the rules, and [`outgoing`] is the side of the older cluster.

mod evidence;
mod outgoing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::MetadataMap;

use self::evidence::{Founder, PROBATION, Ping};
use super::data_loss_check::Participation;
use super::joining::fetch_introduction;
use crate::membership::Members;
use crate::{Settings, StartError};
use holdfast_base::blocking::blocking;
use holdfast_base::sync::locked;
use holdfast_base::types::Incarnation;
use holdfast_base::vfs::{Vfs, replace_file};
use holdfast_raft::dial::Dial;
use holdfast_raft::incarnation::INCARNATION_KEY;
use holdfast_raft::links::{ORIGIN_KEY, number_in};
use holdfast_raft::peer_service::RaftHandle;
use holdfast_raft::replica::Identity;
use holdfast_raft::types::PeerNode;

/// In the data directory: names the member that has shown the older cluster. Without it, a supervisor would restart
/// the false founder, which would serve until the next ping.
const MARK_FILE: &str = "false-founder";

/// How this member began, and what pings have shown about that. Times are those of the monotonic clock.
pub struct Founding {
    /// `None` if this member cannot be a false founder.
    founder: Option<Founder>,
    /// The other members in `--initial-cluster`.
    listed: Vec<PeerNode>,
    /// Whether the flags make this member a founder if it has no data.
    has_founder_flags: AtomicBool,
    started_empty: bool,
    started_at: Duration,
    /// When this process, which had no data, began to participate.
    founded_at: OnceLock<Duration>,
    /// The incarnation in the last ping of another founder.
    incarnation_of_founders: Mutex<Option<Incarnation>>,
    /// The sender of the first ping that showed the flags to be outdated.
    outdated_by: OnceLock<String>,
    /// The latest ping that shows an older cluster.
    evidence: watch::Sender<Option<Ping>>,
    /// Set once that is confirmed, while this member stops.
    is_false: AtomicBool,
}

impl Founding {
    /// `joins`: whether a member without data is an added one.
    pub async fn new(
        settings: &Settings,
        identity: &Identity,
        joins: bool,
        raft: &RaftHandle,
        now: Duration,
    ) -> Result<Founding, StartError> {
        // The metrics have the stored membership once openraft has answered a call.
        let is_initialized = raft.is_initialized().await?;
        let stored = raft.server_metrics().borrow_watched().membership_config.clone();
        let founders = match stored.log_id().map(|log_id| log_id.index) {
            None if !joins && !is_initialized => settings.initial_members.clone(),
            // The log of a restored cluster begins at a later index.
            Some(0) => stored.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            _ => BTreeMap::new(),
        };
        let (id, cluster) = (identity.member_id, identity.cluster_id);
        let mut listed = settings.initial_members.clone();
        listed.remove(&settings.identity.member_id.0);
        Ok(Founding {
            founder: founders.contains_key(&id.0).then_some(Founder { id, cluster, founders }),
            listed: listed.into_values().collect(),
            has_founder_flags: AtomicBool::new(
                !settings.joins && settings.bootstrap_error.is_none(),
            ),
            started_empty: !is_initialized,
            started_at: now,
            founded_at: OnceLock::new(),
            incarnation_of_founders: Mutex::default(),
            outdated_by: OnceLock::new(),
            evidence: watch::Sender::new(None),
            is_false: AtomicBool::new(false),
        })
    }

    pub fn record_founding(&self, now: Duration) {
        self.founded_at.get_or_init(|| now);
    }

    /// The time since this process founded its cluster, if it did.
    fn age(&self, now: Duration) -> Option<Duration> {
        self.founded_at.get().map(|at| now.saturating_sub(*at))
    }

    /// The member that has shown that the cluster exists, although the flags do not list that member.
    pub fn outdated_by(&self) -> Option<&str> {
        self.outdated_by.get().map(String::as_str)
    }
}

/// # Errors
///
/// If `data_dir` belongs to a member that has stopped as a false founder.
pub fn refuse_false_founder(vfs: &dyn Vfs, data_dir: &Path) -> Result<(), StartError> {
    let mark = data_dir.join(MARK_FILE);
    if !vfs.exists(&mark).map_err(StartError::Disk)? {
        return Ok(());
    }
    let witness = vfs.read(&mark).map_err(StartError::Disk)?;
    Err(StartError::InvalidInitialCluster(reason(&String::from_utf8_lossy(&witness))))
}

fn reason(witness: &str) -> String {
    format!(
        "it has bootstrapped a second cluster: {witness} reports an older one with the same initial members, so one \
         lock could have two holders. Nothing was deleted. Decide which cluster to keep. If the older one is \
         obsolete, stop that member and all its peers for good, wait for the longest TTL of their clients, delete \
         the file {MARK_FILE} in this data dir, and start again. If the older one is in use, run `holdfast member \
         replace NAME` there, and follow its instructions. See \"Two clusters with the same flags\" in \
         docs/recovery.md"
    )
}

impl Members {
    /// This member as a founder, as long as it could be a false one.
    fn as_founder(&self) -> Option<&Founder> {
        let founder = self.founding.founder.as_ref()?;
        let membership = self.replica.membership_in_log();
        membership.log_id().is_none_or(|log_id| log_id.index == 0).then_some(founder)
    }

    /// Examines a ping from a member of any cluster. Unless `is_trusted`, it neither stops nor delays this member.
    pub fn examine_ping<B>(&self, request: &http::Request<B>, is_trusted: bool) {
        let Some(founder) = self.as_founder() else { return };
        let metadata = MetadataMap::from_headers(request.headers().clone());
        let Some(ping) = Ping::read(request.uri(), &metadata) else { return };
        let (founding, now) = (&self.founding, self.replica.clock.monotonic());
        if founder.is_from_founder(&ping) {
            *locked(&founding.incarnation_of_founders) = Some(ping.incarnation);
        }
        if !is_trusted {
            return;
        }
        let is_false = if self.replica.shared.incarnation.logged() == Some(ping.incarnation) {
            let is_notice = ping.sender.as_ref().is_some_and(|sender| sender.is_false_founder);
            is_notice && founder.is_from_founder(&ping)
        } else if self.replica.shared.incarnation.applied().is_some() {
            let started = self.replica.machine().published_members().keys().copied().collect();
            founder.is_false(&ping, founding.age(now), &started)
        } else if founder.founders.len() == 1 {
            // A single founder does not wait, so it is about to serve.
            founding.started_empty && founder.is_outdated(&ping)
        } else {
            if founder.is_outdated(&ping) {
                founding.outdated_by.get_or_init(|| ping.source());
            }
            false
        };
        if is_false {
            founding.evidence.send_replace(Some(ping));
        }
    }

    /// Checks a call that asks this member to vote or to follow. Until a founder has applied its incarnation, nothing
    /// else distinguishes the leader of an older cluster from its own.
    ///
    /// # Errors
    ///
    /// If the caller was added to a cluster to which no founder is known to belong.
    pub fn check_candidate(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(Founder { founders, .. }) = self.as_founder() else { return Ok(()) };
        let is_founder =
            number_in(metadata, ORIGIN_KEY).is_some_and(|id| founders.contains_key(&id));
        let theirs = number_in(metadata, INCARNATION_KEY).filter(|number| *number != 0);
        let of_founders = *locked(&self.founding.incarnation_of_founders);
        let known = [self.replica.shared.incarnation.logged(), of_founders];
        let is_same_cluster = match theirs {
            Some(theirs) => known.contains(&Some(Incarnation(theirs))),
            // Data of release 0.1.0 has no incarnation. Only a founder with peers can have missed the caller's addition.
            None => founders.len() > 1,
        };
        if is_founder || is_same_cluster {
            return Ok(());
        }
        Err(Status::unavailable("this initial member has no record of the caller or its cluster"))
    }

    /// Waits until a ping proves this member a false founder, and then stops it through `participation`.
    pub(crate) async fn stop_if_false_founder(
        self: Arc<Self>,
        vfs: Arc<dyn Vfs>,
        dial: Arc<dyn Dial>,
        data_dir: PathBuf,
        participation: watch::Sender<Participation>,
    ) {
        let witness = self.confirmed_evidence(&dial).await.source();
        self.founding.is_false.store(true, Ordering::Relaxed);
        let mut reason = reason(&witness);
        let is_simulated = vfs.simulated_time().is_some();
        let mark =
            move || replace_file(vfs.as_ref(), &data_dir.join(MARK_FILE), witness.as_bytes());
        if let Err(error) = blocking(is_simulated, mark).await {
            reason +=
                &format!(". Do not restart it: the file {MARK_FILE} was not written: {error}");
        }
        self.pinger.notify_other_founders().await;
        // The check at the start must not overwrite the refusal.
        let mut decided = participation.subscribe();
        let waited = decided.wait_for(|it| *it != Participation::Pending).await.map(drop);
        waited.expect("this task keeps the channel open");
        participation.send_replace(Participation::Refused(reason));
    }

    /// Waits for a ping that shows an older cluster. An established founder also calls its sender back, because clusters
    /// in two namespaces of Kubernetes can have equal ids and URLs, and a stale DNS record can lead a ping across.
    async fn confirmed_evidence(&self, dial: &Arc<dyn Dial>) -> Ping {
        let founding = &self.founding;
        let mut pings = founding.evidence.subscribe();
        pings.mark_changed();
        loop {
            pings.changed().await.expect("the node keeps the channel open");
            let Some(ping) = pings.borrow_and_update().clone() else { continue };
            let age = founding.age(self.replica.clock.monotonic());
            let is_new = founding.started_empty && age.is_none_or(|age| age < PROBATION);
            // A fellow founder that sends its notice has confirmed the evidence, and is about to stop.
            let sender = ping.sender.as_ref().filter(|it| !is_new && !it.is_false_founder);
            let Some(sender) = sender else { return ping };
            let answer = fetch_introduction(std::slice::from_ref(&sender.peer_url), dial).await;
            if answer.is_ok_and(|it| it.members.iter().any(|member| member.id == ping.origin)) {
                return ping;
            }
            tracing::warn!(
                caller = ping.source(),
                "a caller reports an older cluster with the same initial members, but does not respond at its own \
                 URL, so this member continues; see \"Two clusters with the same flags\" in docs/recovery.md"
            );
        }
    }

    /// Records that the settings of this member's next start will not let it found a cluster.
    pub fn record_founding_forbidden(&self) {
        self.founding.has_founder_flags.store(false, Ordering::Relaxed);
    }

    /// Whether this member's flags could found a second cluster if it lost its data: a majority of those that they list
    /// needs none of the other members.
    pub fn could_found_second_cluster(&self) -> bool {
        let founding = &self.founding;
        let has_peers = self.replica.shared.membership.borrow().nodes().count() > 1;
        let (without_data, all) =
            (1 + self.pinger.listed_non_members().len(), 1 + founding.listed.len());
        founding.has_founder_flags.load(Ordering::Relaxed) && has_peers && without_data > all / 2
    }
}
