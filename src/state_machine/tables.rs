//! The state other than the key history, copied from the machine in a time that does not grow with it.
//!
//! Its rows are encoded only as they are read. Until then each takes one word, so a full member can still send its state.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::lease::LeaseTerms;
use super::locks::{PackedPlace, SessionRow};
use super::receipts::Slot;
use super::state::Meta;
use super::table::{Row, Table};
use super::{
    Claim, ClusterVersion, ForcedRelease, Image, LockTtl, Machine, Pair, Receipt, codec, schema,
};
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;

/// A chunk ends at this many pairs or at this size, so that encoding it is a short step.
const CHUNK_PAIRS: usize = 500;
pub(super) const CHUNK_BYTES: usize = 256 * 1024;

/// The tables with a limit are encoded at once, and the others are shared with the machine.
#[derive(Clone)]
pub(super) struct Tables {
    pub meta: Meta,
    pub longest_recent_ttl: Option<LockTtl>,
    leases: Table<LeaseId, LeaseTerms>,
    sessions: Table<LeaseId, SessionRow>,
    receipts: Table<(LeaseId, Slot), Receipt>,
    about_members: Arc<[Pair]>,
    places: Table<Bytes, PackedPlace>,
    claims: Table<Bytes, BTreeSet<Claim>>,
    rest: Arc<[Pair]>,
    layout: Layout,
    /// False in a backup, because the previous release cannot read them.
    has_annotations: bool,
}

/// Under which keys the places of sessions and the history of locks are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// The same on all members. A machine must be loaded from such pairs before it changes them.
    Portable,
    /// Those that this machine's later batches change.
    Own,
}

impl Machine {
    /// The whole state as pairs for an engine that replaces this machine's own. All changes must have been put into a batch.
    pub fn own_image(&self) -> Image {
        if mutant::is("rewrite-with-other-keys") {
            return self.image();
        }
        Image::new(&self.history, self.tables(Layout::Own))
    }

    pub(super) fn tables(&self, layout: Layout) -> Tables {
        let members = self.members.iter();
        let members = members
            .map(|(id, member)| (schema::member_key(*id).into(), codec::encode_member(member)));
        let retired = self.retired.iter().map(|id| (schema::retired_key(*id).into(), vec![1]));
        let mut alarms = self.alarms.raised.iter();
        if mutant::is("snapshot-without-alarms") {
            alarms = Default::default();
        }
        let alarms = alarms
            .map(|alarm| (schema::alarm_key(*alarm).into(), self.alarms.value(*alarm).into()));
        let forced = self.places.forced.iter().map(|(number, forced)| {
            (schema::forced_key(*number).into(), codec::encode_forced(forced))
        });
        let mut auth = self.auth.pairs();
        if mutant::is("snapshot-without-auth") {
            auth.clear();
        }
        Tables {
            meta: self.meta(),
            longest_recent_ttl: self.longest_recent_ttl(),
            leases: self.leases.terms().clone(),
            sessions: self.sessions.by_lease.clone(),
            receipts: self.receipts.by_slot.clone(),
            about_members: members.chain(retired).chain(alarms).chain(self.notes.pair()).collect(),
            places: self.places.by_key.clone(),
            claims: self.places.claims.clone(),
            rest: forced
                .chain(self.places.history.pairs(layout))
                .chain(self.places.longest_ttls.pair())
                .chain(self.reserve.pairs())
                .chain(auth)
                .collect(),
            layout,
            has_annotations: true,
        }
    }
}

impl Tables {
    /// The number of rows that are not encoded yet.
    pub fn rows(&self) -> usize {
        self.leases.len()
            + self.sessions.len()
            + self.receipts.len()
            + self.places.len()
            + self.claims.len()
    }

    /// Zero without any session.
    pub fn longest_session_ttl_seconds(&self) -> i64 {
        let leases = self.sessions.sorted().into_iter().filter_map(|(id, _)| self.leases.get(id));
        leases.map(|lease| lease.ttl_seconds).max().unwrap_or(0)
    }

    /// The pairs for an engine, beginning with the meta record. Sorting a million rows takes about a second.
    pub fn stored(&self) -> Pairs {
        let mut pairs = Pairs::default();
        pairs.add([(schema::META_KEY.into(), codec::encode_meta(&self.meta))], Pair::clone);
        pairs.add(self.sorted_leases(), lease_pair);
        pairs.add(self.sessions.sorted_rows(), |row| {
            (schema::session_key(row.0).into(), codec::encode_session(&row.1))
        });
        pairs.add(self.about_members.clone(), Pair::clone);
        let mut places = self.sorted_places();
        if self.layout == Layout::Own {
            // An engine fills its pages best in the order of their keys.
            places.sort_by_key(|row| row.1.cell);
            pairs.add(places, own_place_pair);
        } else if self.has_annotations {
            pairs.add(places, place_pair);
        } else {
            pairs.add(places, plain_place_pair);
        }
        pairs.add(self.claims.sorted_rows(), claims_pair);
        pairs.add(self.rest.clone(), Pair::clone);
        pairs.add(self.sorted_receipts(), |row| {
            let ((lease, slot), receipt) = &**row;
            (schema::receipt_key(*lease, *slot).into(), receipt.stored.to_vec())
        });
        pairs
    }

    /// See [`super::Image::convert_for_backup`].
    pub fn for_backup(&self) -> Tables {
        let is_saved = |(key, _): &&Pair| {
            *key != schema::NOTES_KEY
                && *key != schema::LONGEST_TTLS_KEY
                && !matches!(key.first(), Some(&(schema::PAST_PREFIX | schema::RESERVE_PREFIX)))
        };
        let saved = |pairs: &[Pair]| pairs.iter().filter(is_saved).map(without_request).collect();
        Tables {
            meta: Meta { version: self.meta.version.min(ClusterVersion::FLOOR), ..self.meta },
            sessions: Table::default(),
            receipts: Table::default(),
            about_members: saved(&self.about_members),
            rest: saved(&self.rest),
            layout: Layout::Portable,
            has_annotations: false,
            ..self.clone()
        }
    }

    fn sorted_leases(&self) -> Vec<Row<LeaseId, LeaseTerms>> {
        if mutant::is("snapshot-without-leases") {
            return Vec::new();
        }
        self.leases.sorted_rows()
    }

    fn sorted_receipts(&self) -> Vec<Row<(LeaseId, Slot), Receipt>> {
        if mutant::is("snapshot-without-receipts") {
            return Vec::new();
        }
        self.receipts.sorted_rows()
    }

    fn sorted_places(&self) -> Vec<Row<Bytes, PackedPlace>> {
        if mutant::is("snapshot-without-labels") {
            return Vec::new();
        }
        self.places.sorted_rows()
    }
}

/// A backup has no sessions, and the previous release cannot read a forced release that names one, or has a label.
fn without_request((key, value): &Pair) -> Pair {
    if key.first() != Some(&schema::FORCED_PREFIX) {
        return (key.clone(), value.clone());
    }
    let forced = codec::decode_forced(value).expect("this release has encoded it");
    (
        key.clone(),
        codec::encode_forced(&ForcedRelease { request: None, label: String::new(), ..forced }),
    )
}

fn lease_pair(row: &Row<LeaseId, LeaseTerms>) -> Pair {
    (schema::lease_key(row.0).into(), codec::encode_lease(&row.1))
}

fn place_pair(row: &Row<Bytes, PackedPlace>) -> Pair {
    (schema::place_key(&row.0), codec::encode_place(&row.1.info()))
}

fn plain_place_pair(row: &Row<Bytes, PackedPlace>) -> Pair {
    let info = crate::PlaceInfo { annotation: crate::Annotation::NONE, ..row.1.info() };
    (schema::place_key(&row.0), codec::encode_place(&info))
}

fn own_place_pair(row: &Row<Bytes, PackedPlace>) -> Pair {
    match row.1.cell {
        Some(cell) => (schema::cell_key(cell).into(), codec::encode_cell(&row.0, &row.1.info())),
        None => place_pair(row),
    }
}

/// Whether `pair` is the place of a session, in an image.
pub fn is_place_of_session((key, value): &Pair) -> bool {
    key.first() == Some(&schema::PLACE_PREFIX) && codec::has_share(value)
}

fn claims_pair(row: &Row<Bytes, BTreeSet<Claim>>) -> Pair {
    (schema::claims_key(&row.0), codec::encode_claims(&row.1))
}

/// A list of pairs, which are encoded each time they are read.
#[derive(Default)]
pub struct Pairs(Vec<Section>);

struct Section {
    rows: usize,
    encode: Box<dyn Fn(usize) -> Pair + Send + Sync>,
}

impl Pairs {
    fn add<T: 'static>(
        &mut self,
        rows: impl AsRef<[T]> + Send + Sync + 'static,
        encode: fn(&T) -> Pair,
    ) {
        self.0.push(Section {
            rows: rows.as_ref().len(),
            encode: Box::new(move |at| encode(&rows.as_ref()[at])),
        });
    }

    /// The pairs after the first `skipped`.
    pub fn after(&self, mut skipped: usize) -> impl Iterator<Item = Pair> {
        self.0.iter().flat_map(move |section| {
            let first = skipped.min(section.rows);
            skipped -= first;
            (first..section.rows).map(&section.encode)
        })
    }

    /// The next pairs after the first `skipped`. Empty at the end.
    pub fn chunk(&self, skipped: usize) -> Vec<Pair> {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        for (key, value) in self.after(skipped).take(CHUNK_PAIRS) {
            bytes += key.len() + value.len();
            chunk.push((key, value));
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_bounded_and_encodes_only_its_own_rows() {
        let mut pairs = Pairs::default();
        pairs.add([()], |()| unreachable!("it is skipped"));
        for sizes in [vec![1; 600], Vec::new(), vec![CHUNK_BYTES / 2; 4]] {
            pairs.add(sizes, |bytes| (Vec::new(), vec![0; *bytes]));
        }
        pairs.add([()], |()| unreachable!("it is not reached"));
        assert_eq!([1, 501, 603, 606].map(|skipped| pairs.chunk(skipped).len()), [500, 102, 2, 0]);
    }
}
