//! What each user has: connections, sessions, places and leases.
//!
//! No index is kept for this, so taking a lock costs nothing extra. A walk visits the leases that existed at its start,
//! and their keys, in short steps between which entries are applied.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::once::SEPARATOR;

use crate::Node;
use holdfast_base::types::LeaseId;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Machine, PlaceInfo, names_lease, names_request, queue_name};

/// Leases and keys. A step then holds the machine's lock for about a tenth of a millisecond.
const VISITS_PER_STEP: usize = 256;
/// So many keys of a lease are searched for the record of a job. Clients give each record a lease of its own.
const MAX_SEARCHED_KEYS: usize = 16;
/// These limits keep the list of places readable, and within the queue of a command's notices. Other places are counted.
const MAX_NAMED_PLACES: usize = 50;
const MAX_NAME_BYTES: usize = 256;

#[derive(Debug, Default)]
pub struct Holdings {
    pub connections: u64,
    pub sessions: u64,
    pub places: u64,
    pub leases: u64,
}

/// What revoking the leases of one user would end.
#[derive(Debug, Default)]
pub struct UserLeases {
    /// Sessions, and leases with places.
    pub lock_leases: Vec<LeaseId>,
    pub other_leases: Vec<LeaseId>,
    pub spared: u64,
    pub holders: u64,
    pub waiters: u64,
    /// Some of the places, with the names of their locks. Holders are first.
    pub places: Vec<(Bytes, PlaceInfo)>,
}

/// What a lease of a user is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseUse {
    Session,
    /// Without this lease, a job of `once` would run again.
    JobRecord,
    Other,
}

impl Node {
    /// By user, without connections. What has no known user is counted under the empty name.
    pub async fn holdings(&self) -> Result<BTreeMap<String, Holdings>, Failure> {
        self.walk_leases(BTreeMap::new()).await
    }

    pub async fn user_leases(&self, user: &str) -> Result<UserLeases, Failure> {
        let search = Search { user, found: UserLeases::default() };
        Ok(self.walk_leases(search).await?.found)
    }

    /// `None` unless the lease exists and belongs to `user`.
    pub fn lease_use(&self, user: &str, id: LeaseId) -> Option<LeaseUse> {
        lease_use(&self.replica.machine(), user, id)
    }

    /// The open connections of clients to this member, by the user of their latest call.
    pub async fn connections_by_user(&self) -> Result<BTreeMap<String, u64>, Failure> {
        let budget = self.memory_guard.client_budget().clone();
        self.replica.in_background(move || budget.connections_by_user()).await
    }

    async fn walk_leases<V: Visitor>(&self, mut visitor: V) -> Result<V, Failure> {
        let mut walk = Walk { leases: self.leases.lease_list().await?, after: None };
        while !walk.leases.is_empty() {
            walk.step(&self.replica.machine(), &mut visitor);
            tokio::task::yield_now().await;
        }
        Ok(visitor)
    }
}

fn lease_use(machine: &Machine, user: &str, id: LeaseId) -> Option<LeaseUse> {
    if machine.lease_user(id) != Some(user) {
        return None;
    }
    if machine.session(id).is_some() {
        return Some(LeaseUse::Session);
    }
    let is_record = |key: &Bytes| {
        str::from_utf8(key).is_ok_and(|it| it.contains(SEPARATOR)) && !names_lease(key, id)
    };
    let has_record = machine.leases().keys(id).take(MAX_SEARCHED_KEYS).any(is_record);
    Some(if has_record { LeaseUse::JobRecord } else { LeaseUse::Other })
}

trait Visitor {
    /// Returns whether to visit the places of this lease next.
    fn lease(&mut self, machine: &Machine, id: LeaseId) -> bool;
    fn place(&mut self, id: LeaseId, name: &[u8], place: PlaceInfo);
}

struct Walk {
    /// Those that remain. The last is the current one.
    leases: Vec<LeaseId>,
    /// The last key of the current lease that was visited.
    after: Option<Bytes>,
}

impl Walk {
    fn step(&mut self, machine: &Machine, visitor: &mut impl Visitor) {
        let mut visits = 0;
        while visits < VISITS_PER_STEP
            && let Some(id) = self.leases.pop()
        {
            visits += 1;
            let after = self.after.take();
            let Some(lease) = machine.leases().get(id) else { continue };
            if after.is_none() && !visitor.lease(machine, id) {
                continue;
            }
            let start = after.map_or(Bound::Unbounded, Bound::Excluded);
            for key in lease.keys.range((start, Bound::Unbounded)) {
                if (names_request(key, id) || names_lease(key, id))
                    && let Some((name, place)) = queue_name(key).zip(machine.place_info(key))
                {
                    visitor.place(id, name, place);
                }
                visits += 1;
                if visits >= VISITS_PER_STEP {
                    self.leases.push(id);
                    self.after = Some(key.clone());
                    return;
                }
            }
        }
    }
}

impl Visitor for BTreeMap<String, Holdings> {
    fn lease(&mut self, machine: &Machine, id: LeaseId) -> bool {
        let user = machine.lease_user(id).unwrap_or_default();
        let holdings = self.entry(user.to_owned()).or_default();
        holdings.leases += 1;
        holdings.sessions += u64::from(machine.session(id).is_some());
        true
    }

    fn place(&mut self, _: LeaseId, _: &[u8], place: PlaceInfo) {
        let user = place.registration.map(|it| it.user).unwrap_or_default();
        self.entry(user).or_default().places += 1;
    }
}

struct Search<'a> {
    user: &'a str,
    found: UserLeases,
}

impl Visitor for Search<'_> {
    fn lease(&mut self, machine: &Machine, id: LeaseId) -> bool {
        let Some(purpose) = lease_use(machine, self.user, id) else { return false };
        match purpose {
            LeaseUse::Session => self.found.lock_leases.push(id),
            LeaseUse::Other => self.found.other_leases.push(id),
            LeaseUse::JobRecord => self.found.spared += 1,
        }
        purpose != LeaseUse::JobRecord
    }

    fn place(&mut self, id: LeaseId, name: &[u8], place: PlaceInfo) {
        let found = &mut self.found;
        found.lock_leases.extend(found.other_leases.pop_if(|last| *last == id));
        let holds = place.granted_at.is_some();
        let rank = if holds { found.holders } else { found.holders + found.waiters };
        found.holders += u64::from(holds);
        found.waiters += u64::from(!holds);
        if rank < MAX_NAMED_PLACES as u64 {
            let name = Bytes::copy_from_slice(&name[..name.len().min(MAX_NAME_BYTES)]);
            found.places.insert(rank as usize, (name, place));
            found.places.truncate(MAX_NAMED_PLACES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state_machine::testing::{Member, grant, put_on};
    use holdfast_state_machine::{ClusterVersion, Command};

    #[test]
    fn a_walk_counts_each_lease_and_place_once_in_short_steps() {
        let mut member = Member::new();
        member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        for lease in 1..=600 {
            member.ok(grant(lease, 60));
            member.ok(Command::put(put_on(&format!("lock-{lease}/1"), "", 1)));
            member.ok(Command::put(put_on(&format!("data-{lease}"), "", lease)));
        }
        // The last lease does not exist, like one that has ended since the list was made.
        let mut walk = Walk { leases: (1..=601).map(LeaseId).collect(), after: None };
        let (mut users, mut steps) = (BTreeMap::<String, Holdings>::new(), 0);
        while !walk.leases.is_empty() {
            walk.step(&member.machine, &mut users);
            steps += 1;
        }
        assert_eq!((users[""].leases, users[""].places, users[""].sessions), (600, 600, 0));
        assert!(steps > 1_800 / VISITS_PER_STEP, "{steps}");
    }
}
