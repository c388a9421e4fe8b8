//! The incarnation: a number that distinguishes this cluster from another one that was started with the
//! same flags.
//!
//! A cluster needs it at its first election, when some initial members may be down and the cluster version
//! cannot be raised yet. So it is stored in a form that every release replicates: as the published name of
//! member 0, an id that no member has. It is part of snapshots between members. A cluster restored from a
//! file drops it with all other data about members, and gets its own.
//!
//! A restored cluster skips to a revision that follows from the time in its incarnation. A restore that must keep the
//! revisions leaves a mark in the same form, under another reserved id. The first leader then chooses an incarnation
//! without a time, so members of every release apply it alike.
//!
//! The same entry records whether the cluster compacts when it is full unless a flag decides: as a mark in place of
//! client URLs. The first leader sets it if the state is new, or was restored from a cluster that had the mark.

use super::apply::Edit;
use super::state::PublishedMember;
use super::{Command, CommandEntry, Digest, Machine, Pair, RestoreRebase, codec, schema};
use holdfast_base::mutant;
use holdfast_base::types::{Incarnation, MemberId};

pub(super) const RESERVED_MEMBER: MemberId = MemberId(0);
const KEEPS_REVISIONS: MemberId = MemberId(u64::MAX);
/// Carries [`COMPACTS`] from a restore to the first election.
const RESTORED_MARKS: MemberId = MemberId(u64::MAX - 1);
const COMPACTS: &str = "compacts";

/// An upper bound on the revisions that a cluster writes per second.
const REVISIONS_PER_SECOND: i64 = 1_000_000;

/// An upper bound on the size of an entry that sets the incarnation.
const MAX_ENTRY_BYTES: usize = 64;

impl Command {
    /// Sets the incarnation of the cluster. To be proposed only if the state has none.
    pub fn name_incarnation(incarnation: Incarnation) -> Command {
        let name = incarnation.to_string();
        Command::PublishMember { id: RESERVED_MEMBER, name, client_urls: Vec::new() }
    }
}

impl CommandEntry {
    /// The incarnation that an encoded entry sets, if any.
    pub fn incarnation_in(encoded: &[u8]) -> Option<Incarnation> {
        if encoded.len() > MAX_ENTRY_BYTES {
            return None;
        }
        match CommandEntry::decode(0, encoded).ok()?.command {
            Command::PublishMember { id: RESERVED_MEMBER, name, .. } => {
                Incarnation::from_hex(&name)
            }
            _ => None,
        }
    }
}

/// The incarnation in the stored record of the reserved member.
pub fn stored_incarnation(value: &[u8]) -> Option<Incarnation> {
    Incarnation::from_hex(&codec::decode_member(value).ok()?.name)
}

impl Edit<'_> {
    /// Advances a restored cluster to a revision derived from the creation time of its incarnation, so that
    /// two clusters restored from the same file do not issue the same revisions and fencing tokens. From
    /// cluster version 1 on, a state without an incarnation is a restored one. A cluster that was restored
    /// with its history continues at its own revisions, because watches and comparisons depend on them.
    pub(super) fn skip_revisions(&mut self, incarnation: &str) {
        if mutant::is("restored-revisions-repeat") {
            return;
        }
        let parsed = Incarnation::from_hex(incarnation).filter(|_| self.places.has_registrations);
        let Some(parsed) = parsed else {
            return;
        };
        let seconds = i64::try_from(parsed.unix_seconds()).unwrap_or(i64::MAX);
        self.writer.skip_to(seconds.saturating_mul(REVISIONS_PER_SECOND));
    }
}

impl RestoreRebase {
    /// The pair that keeps a restored state from skipping revisions, if it needs one. A state with older history does
    /// not skip in any case.
    pub fn keep_mark(&self, is_all_compacted: bool) -> Option<Pair> {
        let mark = PublishedMember { name: "keeps revisions".to_owned(), client_urls: Vec::new() };
        let key = schema::member_key(KEEPS_REVISIONS).into();
        (is_all_compacted && !self.mark_compacted).then(|| (key, codec::encode_member(&mark)))
    }
}

/// What a restore keeps of a pair about members: the mark of a cluster that compacts by default.
pub(super) fn inherited_mark(key: &[u8], value: &[u8]) -> Option<Pair> {
    schema::member_id(key).filter(|id| [RESERVED_MEMBER, RESTORED_MARKS].contains(id))?;
    let member = codec::decode_member(value).ok().filter(PublishedMember::has_compacts_mark)?;
    let marks = PublishedMember { name: String::new(), ..member };
    Some((schema::member_key(RESTORED_MARKS).into(), codec::encode_member(&marks)))
}

impl PublishedMember {
    fn has_compacts_mark(&self) -> bool {
        self.client_urls.iter().any(|mark| mark == COMPACTS)
    }
}

impl Machine {
    /// The command with which the first leader sets `incarnation`. `has_first_log`: whether the log began empty, and
    /// not with a restored state.
    pub fn first_command(&self, incarnation: Incarnation, has_first_log: bool) -> Command {
        let is_new = has_first_log && self.digest == Some(Digest::INITIAL);
        let compacts = is_new || self.members.contains_key(&RESTORED_MARKS);
        let client_urls = Vec::from_iter(compacts.then(|| COMPACTS.to_owned()));
        Command::PublishMember { id: RESERVED_MEMBER, name: incarnation.to_string(), client_urls }
    }

    /// Whether members compact when the store is full, unless their flag decides.
    pub fn compacts_by_default(&self) -> bool {
        self.members.get(&RESERVED_MEMBER).is_some_and(PublishedMember::has_compacts_mark)
    }

    /// The incarnation that the first leader proposes at the time `unix_ms`.
    pub fn new_incarnation(&self, unix_ms: u64, random: u64) -> Incarnation {
        let keeps_revisions = self.members.contains_key(&KEEPS_REVISIONS);
        Incarnation::new(if keeps_revisions { 0 } else { unix_ms }, random)
    }

    /// `None` before the first election, and while only earlier releases have led the cluster.
    pub fn incarnation(&self) -> Option<Incarnation> {
        Incarnation::from_hex(&self.members.get(&RESERVED_MEMBER)?.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Origin, Position};
    use holdfast_base::types::Timestamp;
    use holdfast_sled_store::{Batch, Engine, Memory};

    #[test]
    fn the_incarnation_is_found_in_the_log_and_in_the_state() {
        let incarnation = Incarnation(u64::MAX);
        let origin = Origin { member: MemberId(u64::MAX), call: u64::MAX };
        let entry =
            |command| CommandEntry { at: Timestamp(u64::MAX), origin, command, principal: None };
        let names = entry(Machine::new().first_command(incarnation, true));
        assert_eq!(CommandEntry::incarnation_in(&names.encode()), Some(incarnation));
        assert_eq!(CommandEntry::incarnation_in(&entry(Command::Tick).encode()), None);

        let (mut machine, mut batch, mut engine) =
            (Machine::new(), Batch::default(), Memory::new());
        assert_eq!(machine.incarnation(), None);
        machine.apply(Position { term: 1, index: 2 }, &names, &mut batch).expect("applied");
        assert_eq!(machine.incarnation(), Some(incarnation));
        engine.apply(batch).expect("stored");
        let loaded = Machine::load(&engine).expect("a state");
        assert_eq!(loaded.incarnation(), Some(incarnation));
    }
}
