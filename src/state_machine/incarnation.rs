//! The incarnation: a number that distinguishes this cluster from another one that was started with the
//! same flags.
//!
//! A cluster needs it at its first election, when some initial members may be down and the cluster version
//! cannot be raised yet. So it is stored in a form that every release replicates: as the published name of
//! member 0, an id that no member has. It is part of snapshots between members. A cluster restored from a
//! file drops it with all other data about members, and gets its own.
//!
//! The same entry carries *marks* in place of client URLs:
//!
//! - [`COMPACTS`]: the cluster compacts when it is full, unless a flag decides. The first leader sets it if the state is new, or
//!   was restored from a cluster that had the mark.
//! - [`SHORT_TOKENS`]: the state is new, and every backup of it says so. See [`super::restoration`].
//! - [`FIRST_REVISION`]: the revision to which a restored cluster skips. Only a state with a [`super::Restoration`] gets this
//!   mark, and no earlier release opens such a state. So it needs no cluster version, which could not have risen yet.
//!
//! Without the last mark, a restored cluster skips to a revision that follows from the time in its incarnation. A restore that
//! must keep the revisions leaves a record under another reserved id. The first leader then chooses an incarnation without a time.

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
pub(super) const SHORT_TOKENS: &str = "short";
/// The revision follows this prefix.
const FIRST_REVISION: &str = "revision=";

/// An upper bound on the revisions that a cluster writes per second.
const REVISIONS_PER_SECOND: i64 = 1_000_000;

/// An upper bound on the size of an entry that sets the incarnation. For that of a new cluster, release 0.8.0 allows 64.
const MAX_ENTRY_BYTES: usize = 96;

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
        let command = CommandEntry::decode(0, encoded).ok()?.command;
        let Command::PublishMember { id: RESERVED_MEMBER, name, .. } = command else { return None };
        Incarnation::from_hex(&name)
    }
}

/// The incarnation in the stored record of the reserved member.
pub fn stored_incarnation(value: &[u8]) -> Option<Incarnation> {
    Incarnation::from_hex(&codec::decode_member(value).ok()?.name)
}

impl Edit<'_> {
    /// Advances a restored cluster to the revision in `marks`, or else to one derived from the creation time of its
    /// incarnation, so that two clusters restored from the same file do not issue the same revisions and fencing tokens. From
    /// cluster version 1 on, a state without an incarnation is a restored one. A cluster that was restored
    /// with its history continues at its own revisions, because watches and comparisons depend on them.
    pub(super) fn skip_revisions(&mut self, incarnation: &str, marks: &[String]) {
        if mutant::is("restored-revisions-repeat") {
            return;
        }
        let named = |mark: &String| mark.strip_prefix(FIRST_REVISION)?.parse().ok();
        if let Some(revision) = marks.iter().find_map(named) {
            return self.writer.skip_to(revision);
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
    codec::decode_member(value).ok().filter(|member| member.has_mark(COMPACTS))?;
    let marks = PublishedMember { name: String::new(), client_urls: vec![COMPACTS.to_owned()] };
    Some((schema::member_key(RESTORED_MARKS).into(), codec::encode_member(&marks)))
}

impl PublishedMember {
    pub(super) fn has_mark(&self, wanted: &str) -> bool {
        self.client_urls.iter().any(|mark| mark == wanted)
    }
}

impl Machine {
    /// The incarnation that the first leader chooses at the time `unix_ms`, and the command that sets it. `has_first_log`:
    /// whether the log began empty, and not with a restored state.
    pub fn first_command(
        &self,
        unix_ms: u64,
        random: u64,
        has_first_log: bool,
    ) -> (Incarnation, Command) {
        let skips = !self.members.contains_key(&KEEPS_REVISIONS);
        let incarnation = Incarnation::new(if skips { unix_ms } else { 0 }, random);
        let is_new = has_first_log && self.digest == Some(Digest::INITIAL);
        let compacts = is_new || self.members.contains_key(&RESTORED_MARKS);
        let restoration = self.restoration().filter(|_| skips);
        let revision = restoration.map(|it| it.first_revision(self.history.published(), unix_ms));
        let marks = [
            compacts.then(|| COMPACTS.to_owned()),
            is_new.then(|| SHORT_TOKENS.to_owned()),
            revision.map(|revision| format!("{FIRST_REVISION}{revision}")),
        ];
        let (name, client_urls) = (incarnation.to_string(), marks.into_iter().flatten().collect());
        (incarnation, Command::PublishMember { id: RESERVED_MEMBER, name, client_urls })
    }

    /// Whether members compact when the store is full, unless their flag decides.
    pub fn compacts_by_default(&self) -> bool {
        self.members.get(&RESERVED_MEMBER).is_some_and(|it| it.has_mark(COMPACTS))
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
        let (incarnation, command) = Machine::new().first_command(u64::MAX, u64::MAX, true);
        let origin = Origin { member: MemberId(u64::MAX), call: u64::MAX };
        let entry =
            |command| CommandEntry { at: Timestamp(u64::MAX), origin, command, principal: None };
        let names = entry(command);
        assert!(names.encode().len() <= 64, "the previous release finds it too");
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
