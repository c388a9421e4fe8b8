//! Membership changes: a member is removed and replaced by one with an empty disk. Sometimes the
//! leader is killed between the two changes.

use std::time::Duration;

use holdfast_e2e::shell::run;
use holdfast_rules::Member;
use rand::RngExt;
use tokio::time::Instant;

use super::{ActiveFault, Nemesis, Undo};
use crate::members::name;
use crate::workloads::member::members_of;

/// The timeout for a change. A cluster accepts one once its members have been connected for five
/// seconds, and needs an election first if the leader was killed.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// A member whose join is rejected exits within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);

impl Nemesis<'_> {
    pub(super) async fn replace_member(&mut self, leader: usize) -> Result<ActiveFault, String> {
        let target = self.leader_or_follower(leader);
        let via = self.random_follower(target);
        let old_id = self.id_of(via, target).await.ok_or("the target is not in the member list")?;
        self.remove(target, old_id, via).await?;
        self.members.kill(target);
        let mut description = format!("member {target} is replaced, leader {leader}");
        if self.rounds > 0 && self.random.random_bool(0.5) {
            let others = self.others(&[target]);
            if let Some(current_leader) = self.members.leader(&others, CHANGE_TIMEOUT).await {
                self.members.kill(current_leader);
                self.members.start(current_leader)?;
                description += &format!(", leader {current_leader} killed meanwhile");
            }
        }
        self.add_again(target, old_id, via).await?;
        let healthy = self.others(&[target]);
        let undo = Undo::Replaced(target, old_id);
        Ok(ActiveFault::new(vec![target], description, healthy, undo))
    }

    /// Removes `target`, which has `old_id`, through the member `via`.
    pub(super) async fn remove(
        &self,
        target: usize,
        old_id: u64,
        via: usize,
    ) -> Result<(), String> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let mut client = self.members.client(via).await;
            let response = tokio::time::timeout(CALL_TIMEOUT, client.member_remove(old_id)).await;
            // The member list decides, whatever the response was.
            if self.member_list(via).await.is_some_and(|list| list.iter().all(|m| m.id != old_id)) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("member {target} is not removed: {response:?}"));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Adds a member in the place of `target`, which was removed and is down, and starts it with an empty disk.
    pub(super) async fn add_again(
        &mut self,
        target: usize,
        old_id: u64,
        via: usize,
    ) -> Result<(), String> {
        let url = self.members.peer_url(target);
        // The leader may have been killed since the removal.
        let deadline = Instant::now() + 2 * CHANGE_TIMEOUT;
        loop {
            let mut client = self.members.client(via).await;
            let response =
                tokio::time::timeout(CALL_TIMEOUT, client.member_add([url.clone()], None)).await;
            if self.id_of(via, target).await.is_some_and(|id| id != old_id) {
                break;
            }
            if Instant::now() > deadline {
                return Err(format!("cannot add a replacement for {target}: {response:?}"));
            }
            tokio::time::sleep(PAUSE).await;
        }
        self.join(target, via).await
    }

    /// Starts the member that replaces `target`. Its flags must list all members, including those
    /// that clients have added. If the list changes before the member has checked it, the member
    /// exits and is started again.
    async fn join(&mut self, target: usize, via: usize) -> Result<(), String> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let data = self.members.data(target).to_string_lossy().into_owned();
        self.members.set_flag(target, "initial-cluster-state", "existing");
        while Instant::now() < deadline {
            let Some(expected) = self.member_list(via).await else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            self.members.set_flag(target, "initial-cluster", &self.initial_cluster(&expected));
            run("find", &[&data, "-mindepth", "1", "-delete"])?;
            self.members.start(target)?;
            let (url, until) = (self.members.peer_url(target), Instant::now() + JOIN_TIMEOUT);
            let actual = loop {
                tokio::time::sleep(PAUSE).await;
                let ended = self.members.exit_status(target).is_some();
                let list = self.member_list(via).await.unwrap_or_default();
                let joined = list.iter().any(|m| m.urls.contains(&url) && m.started);
                // The caller checks that it serves.
                if joined || Instant::now() > until {
                    return Ok(());
                }
                if ended && !list.is_empty() {
                    break list;
                }
            };
            let urls = |list: &[Member]| -> Vec<String> {
                list.iter().flat_map(|member| member.urls.clone()).collect()
            };
            if urls(&actual) == urls(&expected) {
                return Ok(());
            }
        }
        Err(format!("the membership changed during every attempt to replace {target}"))
    }

    /// Formats `member_list` for `--initial-cluster`, with placeholder names for members that have not
    /// started.
    fn initial_cluster(&self, list: &[Member]) -> String {
        let ours = (0..self.members.size()).map(|m| (name(m), self.members.peer_url(m)));
        let mut peers: Vec<(String, String)> = ours.collect();
        for (n, member) in list.iter().enumerate() {
            for url in &member.urls {
                if peers.iter().all(|(_, known)| known != url) {
                    peers.push((format!("x{n}"), url.clone()));
                }
            }
        }
        let peers: Vec<String> = peers.iter().map(|(name, url)| format!("{name}={url}")).collect();
        peers.join(",")
    }

    pub(super) async fn confirm_replaced(
        &self,
        target: usize,
        old_id: u64,
    ) -> Result<String, String> {
        let url = self.members.peer_url(target);
        let members =
            self.member_list(target).await.ok_or("the new member returns no member list")?;
        match members.iter().find(|m| m.urls.contains(&url)) {
            Some(new) if new.id != old_id && !new.learner => {
                Ok(format!("member {target} was {old_id:x} and is {:x}", new.id))
            }
            found => Err(format!("in the place of member {target}, {old_id:x}, is {found:?}")),
        }
    }

    pub(super) async fn id_of(&self, via: usize, member: usize) -> Option<u64> {
        let url = self.members.peer_url(member);
        self.member_list(via).await?.into_iter().find(|m| m.urls.contains(&url)).map(|m| m.id)
    }

    /// The member list, as `via` reports it.
    async fn member_list(&self, via: usize) -> Option<Vec<Member>> {
        let list = async { self.members.client(via).await.member_list().await.ok() };
        let list = tokio::time::timeout(CALL_TIMEOUT, list).await.ok()??;
        Some(members_of(list.members()))
    }
}
