//! The state other than the key history, copied from the machine in a time that does not grow with it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::lease::LeaseTerms;
use super::locks::{PackedPlace, SessionRow};
use super::table::Table;
use super::{Claim, Machine, Pair, codec, schema};
use crate::mutant;
use crate::types::LeaseId;

/// The tables with a limit are encoded at once, and the others are shared with the machine.
pub(super) struct Tables {
    meta: Pair,
    leases: Table<LeaseId, LeaseTerms>,
    sessions: Table<LeaseId, SessionRow>,
    about_members: Vec<Pair>,
    places: Table<Bytes, PackedPlace>,
    claims: Table<Bytes, BTreeSet<Claim>>,
    rest: Vec<Pair>,
}

impl Machine {
    pub(super) fn tables(&self) -> Tables {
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
            meta: (schema::META_KEY.into(), codec::encode_meta(&self.meta())),
            leases: self.leases.terms().clone(),
            sessions: self.sessions.by_lease.clone(),
            about_members: members.chain(retired).chain(alarms).chain(self.notes.pair()).collect(),
            places: self.places.by_key.clone(),
            claims: self.places.claims.clone(),
            rest: forced.chain(self.places.history.pairs()).chain(auth).collect(),
        }
    }
}

impl Tables {
    /// The number of rows that are not encoded yet.
    pub fn rows(&self) -> usize {
        self.leases.len() + self.sessions.len() + self.places.len() + self.claims.len()
    }

    /// The pairs for an engine, beginning with the meta record. This takes a second for a million rows.
    pub fn into_pairs(self) -> Vec<Pair> {
        let mut leases = self.leases.sorted();
        if mutant::is("snapshot-without-leases") {
            leases.clear();
        }
        let leases = leases
            .into_iter()
            .map(|(id, terms)| (schema::lease_key(*id).into(), codec::encode_lease(terms)));
        let sessions = self.sessions.sorted().into_iter().map(|(lease, session)| {
            (schema::session_key(*lease).into(), codec::encode_session(session))
        });
        let mut places = self.places.sorted();
        if mutant::is("snapshot-without-labels") {
            places.clear();
        }
        let places = places
            .into_iter()
            .map(|(key, place)| (schema::place_key(key), codec::encode_place(&place.info())));
        let claims = self.claims.sorted().into_iter();
        let claims =
            claims.map(|(key, claims)| (schema::claims_key(key), codec::encode_claims(claims)));
        let first = std::iter::once(self.meta).chain(leases).chain(sessions);
        first.chain(self.about_members).chain(places).chain(claims).chain(self.rest).collect()
    }
}
