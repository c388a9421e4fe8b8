//! What a restore leaves in the state, so that the new cluster is safe from the clients of the old one.
//!
//! The old cluster has granted locks that the backup lacks, and their holders may work until their TTLs end. So the new
//! cluster begins with a *pause*, in which it grants no lock. The pause is measured in cluster time, which starts at the
//! first election and never runs faster than real time. So restarts and changes of leader can only make it longer.
//! Members enforce it before they propose (`node/propose/pause.rs`), and no rule of `apply` depends on it.
//!
//! The old cluster has also issued fencing tokens that the backup lacks. So the first leader skips to a revision that follows
//! from its clock, at one of two rates ([`TokenDigits`]). A cluster stays below that line while it writes more slowly, so each
//! later restore begins above all its tokens, from whichever file.
//!
//! The record has the form of a published member, like the [incarnation](super::incarnation), and every member of the new
//! cluster derives the same one from the file.

use std::time::Duration;

use super::incarnation::{RESERVED_MEMBER, SHORT_TOKENS};
use super::lease::LeaseTerms;
use super::state::PublishedMember;
use super::{Machine, Pair, codec, schema};
use holdfast_base::types::{LeaseId, MemberId, Timestamp};

const RESTORATION: MemberId = MemberId(u64::MAX - 2);

/// How many revisions are skipped where no clock helps. It covers a week at 1,500 per second. etcd's documentation
/// advises the same.
pub const BLIND_BUMP_REVISION: i64 = 1_000_000_000;

/// How long the revisions of a restored cluster are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenDigits {
    /// Until the year 2096. Lua's JSON library rounds longer numbers.
    Fourteen,
    /// Above those of every restore, by any release.
    Sixteen,
}

impl TokenDigits {
    /// The first revision with more than 14 digits.
    pub const LONG_FROM: i64 = 10_i64.pow(14);

    /// Only a clock leads to this revision. Writes would need 12 years at 25,000 a second.
    pub const CLOCK_FROM: i64 = 10_i64.pow(13);

    /// Whether a pair of a backup shows that its cluster began with short tokens, and that each of its backups shows that.
    /// Any other cluster may have been replaced by one with long tokens since.
    pub fn is_short_by((key, value): &Pair) -> bool {
        let record = schema::member_id(key).and_then(|_| codec::decode_member(value).ok());
        record.is_some_and(|record| match schema::member_id(key) {
            Some(RESERVED_MEMBER) => record.has_mark(SHORT_TOKENS),
            Some(RESTORATION) => {
                Restoration::decode(&record).is_some_and(|it| it.digits == TokenDigits::Fourteen)
            }
            _ => false,
        })
    }

    fn revision_at(self, unix_ms: u64) -> i64 {
        let per_ms = match self {
            TokenDigits::Fourteen => 25,
            TokenDigits::Sixteen => 1_000,
        };
        i64::try_from(unix_ms).unwrap_or(i64::MAX).saturating_mul(per_ms)
    }
}

/// The record of the restore with which a cluster began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restoration {
    digits: TokenDigits,
    /// When the pause ends.
    resumes_at: Timestamp,
    /// Leases that were last renewed before this log index are from the backup. Zero if they may be renewed.
    first_index: u64,
}

impl Restoration {
    /// The owner of the places that keep locks from being granted. Clients show it as the holder.
    pub const GUARD_OWNER: &str = "the pause after a restore";

    /// The record for a cluster that begins with the state of `saved`. `is_complete`: whether that has all locks of the
    /// old cluster, as in a move.
    pub fn new(saved: &Machine, digits: TokenDigits, pause: Duration, is_complete: bool) -> Self {
        let indexes = saved.leases.iter().map(|(_, lease)| lease.renewed_at_index + 1);
        let first_index = indexes.max().filter(|_| !is_complete && !pause.is_zero()).unwrap_or(0);
        Restoration { digits, resumes_at: saved.now.plus(pause), first_index }
    }

    /// The pairs that it adds to the state of `saved`, or replaces there.
    ///
    /// The `lock_leases` last for the whole pause. Otherwise a waiter of a client-side recipe, which watches the keys
    /// itself, would get the lock of a holder that has renewed since the backup.
    pub fn pairs(self, saved: &Machine, lock_leases: &[LeaseId]) -> impl Iterator<Item = Pair> {
        let Restoration { digits, resumes_at, first_index } = self;
        let digits = if digits == TokenDigits::Fourteen { 14 } else { 16 };
        let name = format!("{digits} {} {first_index}", resumes_at.0);
        let record = codec::encode_member(&PublishedMember { name, client_urls: Vec::new() });
        let all = lock_leases.iter().filter_map(|id| Some((*id, saved.leases.terms().get(id)?)));
        let too_short =
            all.filter(move |(_, terms)| terms.deadline < resumes_at && saved.now < resumes_at);
        let extended = too_short.map(move |(id, terms)| {
            let terms = LeaseTerms { deadline: resumes_at, ..terms.clone() };
            (schema::lease_key(id).into(), codec::encode_lease(&terms))
        });
        extended.chain([(schema::member_key(RESTORATION).into(), record)])
    }

    fn decode(record: &PublishedMember) -> Option<Restoration> {
        let mut numbers = record.name.split(' ').map(|number| number.parse::<u64>().ok());
        let mut next = || numbers.next().flatten();
        let digits = if next()? == 14 { TokenDigits::Fourteen } else { TokenDigits::Sixteen };
        Some(Restoration { digits, resumes_at: Timestamp(next()?), first_index: next()? })
    }

    /// The revision to which the first leader skips from `saved`, at the time `unix_ms`. A state that is ahead of one line
    /// gets the next. It can be ahead of both if the clock is wrong.
    pub(super) fn first_revision(self, saved: i64, unix_ms: u64) -> i64 {
        let lines = [self.digits, TokenDigits::Sixteen].map(|it| it.revision_at(unix_ms));
        let above = lines.into_iter().find(|line| *line > saved);
        above.unwrap_or(saved.saturating_add(BLIND_BUMP_REVISION))
    }
}

impl Machine {
    /// `None` unless the cluster began with a restore. Releases before 0.9.0 leave no record.
    pub fn restoration(&self) -> Option<Restoration> {
        Restoration::decode(self.members.get(&RESTORATION)?)
    }

    /// For how long the cluster still grants no lock as of the newest entry, rounded up. `None` once it grants them.
    pub fn pause_left_seconds(&self) -> Option<u64> {
        let left_ms = self.restoration()?.resumes_at.0.saturating_sub(self.now.0);
        (left_ms > 0).then(|| left_ms.div_ceil(1_000))
    }

    /// A test for whether a lease is from the backup, and counts as ended for its client, although it still keeps its keys.
    ///
    /// The client may have taken a lock with it since the backup. A successful renewal would let that client continue to
    /// work, without a key that keeps others out. With a long TTL, its first renewal can come after the pause.
    pub fn ended_by_restore(&self) -> impl Fn(LeaseId) -> bool {
        let first_index = self.restoration().map_or(0, |it| it.first_index);
        move |id| {
            first_index > 0
                && self.leases.get(id).is_some_and(|it| it.renewed_at_index < first_index)
        }
    }
}
