//! Finds the listed holders whose work has not begun, because their request still waits for another name.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::table::holders;
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use holdfast_base::types::text::escaped;
use holdfast_messages::pb::holdfastpb::find_waits_request::Holder;
use holdfast_messages::pb::holdfastpb::waits_client::WaitsClient;
use holdfast_messages::pb::holdfastpb::{FindWaitsRequest, Lock, Place};

/// The service's limit for one call.
const MAX_HOLDERS: usize = 1_000;
/// The names in one call, unless it has only one. A member receives this much with any `--max-request-bytes`.
const MAX_NAMES_BYTES: usize = 256 << 10;

/// The name that each such holder waits for, by its lock and token.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Waits(BTreeMap<(Bytes, i64), Bytes>);

impl Waits {
    /// Asks about the holders of `locks`. A failure is only printed, because the locks are still worth showing.
    pub async fn find<'a>(
        endpoints: &Endpoints,
        locks: impl IntoIterator<Item = &'a Lock>,
    ) -> Waits {
        let mut listed = Vec::new();
        for lock in locks {
            let known = holders(lock).iter().filter(|place| !place.inferred);
            listed.extend(known.map(|it| Holder { name: lock.name.clone(), token: it.token }));
        }
        let mut waits = Waits::default();
        // Members before 0.7.0 lack the service.
        if let Err(error) = waits.add(endpoints.clone(), &listed).await
            && !error.is_unimplemented()
        {
            notice::print(format_args!(
                "cannot check whether the holders still wait for other locks: {error}"
            ));
        }
        waits
    }

    async fn add(
        &mut self,
        mut endpoints: Endpoints,
        mut listed: &[Holder],
    ) -> Result<(), ClientError> {
        while !listed.is_empty() {
            let (batch, rest) = listed.split_at(batch_length(listed));
            let found = endpoints.call_with_retry(endpoints.time_limit(), |channel| {
                let request = FindWaitsRequest { holders: batch.to_vec() };
                async move { WaitsClient::new(channel).find_waits(request).await }
            });
            for wait in found.await?.waits {
                if let Some(holder) = batch.get(wait.index as usize) {
                    self.0.insert((holder.name.clone(), holder.token), wait.name);
                }
            }
            listed = rest;
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name that `place` waits for. It is empty if the member does not show it to this user.
    pub fn name(&self, lock: &Lock, place: &Place) -> Option<&Bytes> {
        // The states of a watch are looked up together, and a later holder can be a waiter in an earlier state.
        place.slot?;
        self.0.get(&(lock.name.clone(), place.token))
    }

    /// `waits for NAME`, if `place` does.
    pub fn text(&self, lock: &Lock, place: &Place) -> Option<String> {
        let name = self.name(lock, place)?;
        let shown = if name.is_empty() { "another lock".to_owned() } else { escaped(name) };
        Some(format!("waits for {shown}"))
    }

    #[cfg(test)]
    pub fn of_holder(lock: &Lock, name: &'static str) -> Waits {
        Waits([((lock.name.clone(), holders(lock)[0].token), name.into())].into())
    }
}

/// How many of the first `holders` fit into one call; at least one.
fn batch_length(holders: &[Holder]) -> usize {
    let mut bytes = 0;
    let fitting = holders.iter().take(MAX_HOLDERS).take_while(|holder| {
        bytes += holder.name.len();
        bytes <= MAX_NAMES_BYTES
    });
    fitting.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_limited_by_count_and_by_size() {
        for (name_bytes, expected) in [(1, 1_000), (100 << 10, 2), (1 << 20, 1)] {
            let holder = Holder { name: vec![b'n'; name_bytes].into(), token: 1 };
            assert_eq!(batch_length(&vec![holder; 1_001]), expected);
        }
    }
}
