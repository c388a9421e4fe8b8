//! Finds the holders and waiters that a change endangers.
//!
//! Those of a range or a lease are recognised by their keys, which needs no further right and works with etcd. Those of
//! a user come from the list of all locks. A search can be cancelled, and its findings until then remain.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::once::job_of;

use super::Danger;
use super::findings::Findings;
use super::rights::{Losses, Narrowing};
use crate::cli::admin::accounts::calls::{is_auth_enabled, roles_of};
use crate::cli::admin::keys::with_prefix;
use crate::cli::admin::scan::{Scan, lock_of, may_be_place};
use crate::cli::admin::{Caller, Result};
use crate::cli::client::Cause;
use crate::cli::locks::holders;
use holdfast_base::types::KeyRange;
use holdfast_messages::pb::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use holdfast_messages::pb::holdfastpb::{
    GetRequest, GetResponse, ListRequest, ListResponse, Lock, Place,
};

/// The most that a member returns.
const PAGE_LOCKS: i64 = 1_000;

/// A holder or waiter.
struct Queued {
    lock: Bytes,
    place: Place,
    holds: bool,
}

impl Queued {
    fn all_of(lock: &Lock) -> impl Iterator<Item = Queued> {
        let holders = holders(lock).iter().map(|place| (place, true));
        let places = holders.chain(lock.waiters.iter().map(|place| (place, false)));
        places.map(|(place, holds)| Queued { lock: lock.name.clone(), place: place.clone(), holds })
    }

    fn report(&self, findings: &mut Findings) {
        findings.count(&self.lock);
        findings.describe(&self.lock, &self.place, self.holds);
    }
}

pub(super) async fn run(
    caller: &mut Caller,
    danger: &Danger<'_>,
    findings: &mut Findings,
) -> Result {
    match danger {
        Danger::NewPassword(user) | Danger::Rotation(user) | Danger::DeletedUser(user) => {
            of_user(caller, user, findings).await
        }
        Danger::Rights(narrowing) => of_rights(caller, narrowing, findings).await,
        Danger::AuthEnabled => {
            if is_auth_enabled(caller).await? {
                return Ok(());
            }
            of_range(caller, with_prefix(b""), false, findings).await
        }
        Danger::RevokedLease(id) => of_lease(caller, *id, findings).await,
        Danger::DeletedKeys(key, end)
            if end.is_empty() && !may_be_place(key) && job_of(key).is_none() =>
        {
            Ok(())
        }
        Danger::DeletedKeys(key, end) => {
            of_range(caller, (key.clone(), end.clone()), true, findings).await
        }
        Danger::Harmless => Ok(()),
    }
}

async fn of_range(
    caller: &mut Caller,
    range: (Bytes, Bytes),
    is_deleted: bool,
    findings: &mut Findings,
) -> Result {
    let mut scan = Scan::open(caller, range.clone()).await?;
    while let Some(page) = scan.page(caller).await? {
        let names = page.iter().filter_map(|pair| lock_of(&pair.key, pair.lease));
        names.for_each(|name| findings.count(name));
        if is_deleted {
            page.iter()
                .filter_map(|pair| job_of(&pair.key))
                .for_each(|job| findings.count_record(job));
        }
    }
    let range = KeyRange::from_wire(range.0, range.1);
    describe(caller, findings, |place| range.contains(&place.key)).await
}

async fn of_lease(caller: &mut Caller, id: i64, findings: &mut Findings) -> Result {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let lease: LeaseTimeToLiveResponse = caller.read("Lease/LeaseTimeToLive", request).await?;
    let names = lease.keys.iter().filter_map(|key| lock_of(key, id));
    names.for_each(|name| findings.count(name));
    lease.keys.iter().filter_map(|key| job_of(key)).for_each(|job| findings.count_record(job));
    describe(caller, findings, |place| place.lease == id).await
}

/// Adds the owners to the locks that will be shown, where the cluster reveals them.
async fn describe(
    caller: &mut Caller,
    findings: &mut Findings,
    is_endangered: impl Fn(&Place) -> bool,
) -> Result {
    for name in findings.shown_names().into_iter().filter(|name| !name.is_empty()) {
        let lock =
            match caller.read::<GetResponse>("/holdfast.v1.Locks/Get", GetRequest { name }).await {
                Err(error) if error.is(Cause::Unimplemented) || error.is(Cause::Denied) => continue,
                found => found?.lock.unwrap_or_default(),
            };
        for queued in Queued::all_of(&lock).filter(|it| is_endangered(&it.place)) {
            findings.describe(&queued.lock, &queued.place, queued.holds);
        }
    }
    Ok(())
}

async fn of_user(caller: &mut Caller, user: &str, findings: &mut Findings) -> Result {
    // A dry run must not call a mistyped name harmless.
    roles_of(caller, user).await?;
    if !is_auth_enabled(caller).await? {
        return Ok(());
    }
    let mut cursor = Some(Bytes::new());
    while let Some(page) = page_with_users(caller, &mut cursor, findings).await? {
        page.iter().filter(|it| it.place.user == user).for_each(|it| it.report(findings));
    }
    Ok(())
}

async fn of_rights(
    caller: &mut Caller,
    narrowing: &Narrowing<'_>,
    findings: &mut Findings,
) -> Result {
    let mut losses = Losses::new(caller, narrowing).await?;
    if losses.ranges().is_empty() || !is_auth_enabled(caller).await? {
        return Ok(());
    }
    // By lease, the places of affected users that keep the right to their own lock.
    let mut others = BTreeMap::<i64, Vec<Queued>>::new();
    let mut cursor = Some(Bytes::new());
    while let Some(page) = page_with_users(caller, &mut cursor, findings).await? {
        for queued in page {
            match losses.of(caller, &queued.place.user).await? {
                Some(loss) if loss.affects_place(&queued.lock, &queued.place.key) => {
                    queued.report(findings)
                }
                Some(_) => others.entry(queued.place.lease).or_default().push(queued),
                None => {}
            }
        }
    }
    // A renewal needs the right to all keys of the lease, be they other locks or data.
    for range in losses.ranges() {
        let mut scan = Scan::open(caller, range).await?;
        while !others.is_empty()
            && let Some(page) = scan.page(caller).await?
        {
            for pair in page {
                let Some(places) = others.get(&pair.lease) else { continue };
                let loss = losses.of(caller, &places[0].place.user).await?;
                if loss.is_some_and(|loss| loss.affects_writing(&pair.key)) {
                    places.iter().for_each(|it| it.report(findings));
                    others.remove(&pair.lease);
                }
            }
        }
    }
    Ok(())
}

/// The next holders and waiters whose user is known. The others are counted in `findings`.
async fn page_with_users(
    caller: &mut Caller,
    cursor: &mut Option<Bytes>,
    findings: &mut Findings,
) -> Result<Option<Vec<Queued>>> {
    let Some(after) = cursor.take() else { return Ok(None) };
    let request =
        ListRequest { prefix: Bytes::new(), limit: PAGE_LOCKS, after, only_elections: false };
    let page: ListResponse = match caller.read("/holdfast.v1.Locks/List", request).await {
        Err(error) if error.is(Cause::Unimplemented) => {
            let mut all = Findings::default();
            of_range(caller, with_prefix(b""), false, &mut all).await?;
            findings.unknown = all.places();
            return Ok(None);
        }
        page => page?,
    };
    *cursor = Some(page.next).filter(|next| !next.is_empty());
    let listed = page.locks.iter().flat_map(Queued::all_of);
    let known = Vec::from_iter(listed.filter(|it| !it.place.user.is_empty()));
    // Long queues are listed in part.
    let total: i64 = page.locks.iter().map(|lock| lock.waiting + lock.holding).sum();
    findings.unknown += usize::try_from(total).unwrap_or(0).saturating_sub(known.len());
    Ok(Some(known))
}
