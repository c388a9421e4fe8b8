//! Reads all keys with a prefix, page by page at one revision.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Keys, copied, needing};
use crate::calls::Effect;
use crate::client::Client;
use crate::error::Error;
use crate::pb::etcd::{RangeRequest, RangeResponse};
use crate::pb::holdfast::Reason;
use crate::work::note_result;

/// The number of keys in a page follows their size and the speed of the link.
const MAX_PAGE_KEYS: i64 = 10_000;
const MAX_PAGE_BYTES: u128 = 2 << 20;
/// Below this, the time of a page is mostly latency, which a smaller one would not cure.
const MIN_PAGE_BYTES: u128 = 32 << 10;
/// Short enough that a page which is repeated costs little.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// The first page has one key. If that is small, the second has so many, to end most listings.
const SECOND_PAGE_KEYS: i64 = 128;
/// A later page has at most so many times the keys of the previous one: at first, and after a failure.
const GROWTH: i64 = 8;
const CAUTIOUS_GROWTH: i64 = 2;
/// How often a listing starts again after a compaction.
const MAX_LISTINGS: usize = 8;

pub(super) type Values = BTreeMap<Vec<u8>, Vec<u8>>;

impl Client {
    /// All keys with this prefix, with their values at one revision.
    pub async fn list(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let prefix = copied(prefix);
        let session = self.session()?.clone();
        let list = async move { Keys { session: &session, holder: None }.list(&prefix).await };
        let (_, values) = note_result(self.session()?.spawn_on_worker(list).join().await?)?;
        Ok(values)
    }
}

/// The range of the keys with this prefix.
pub(super) fn span(prefix: &[u8]) -> RangeRequest {
    let end = match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    RangeRequest { key: copied(prefix.max(&[0])), range_end: end.into(), ..RangeRequest::default() }
}

/// Whether the cluster or the transport may have refused an answer for its size.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::Refused { reason: Reason::Unknown, .. })
}

/// How many keys fit into a page, judging by the previous one.
fn fitting_keys(keys: usize, bytes: usize, took: Duration) -> i64 {
    let bytes = bytes.max(1) as u128;
    let in_time = bytes * PAGE_TIME.as_micros() / took.as_micros().max(1);
    let room = in_time.clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES);
    ((keys as u128 * room / bytes) as i64).clamp(1, MAX_PAGE_KEYS)
}

impl Keys<'_> {
    /// A revision, and the keys that had this prefix then.
    pub(super) async fn list(self, prefix: &[u8]) -> Result<(i64, Values), Error> {
        for _ in 0..MAX_LISTINGS {
            let generation = self.session.route.generation();
            let listing = self.pages(RangeRequest { limit: 1, ..span(prefix) }).await;
            let listing = listing.map_err(needing("read on the prefix", &[prefix]))?;
            if let Some(listing) = listing.filter(|_| generation == self.session.route.generation())
            {
                return Ok(listing);
            }
        }
        Err(Error::Unavailable(
            "the history is compacted faster than the keys can be listed".to_owned(),
        ))
    }

    /// `None` if the cluster no longer has the revision of the first page.
    async fn pages(self, mut request: RangeRequest) -> Result<Option<(i64, Values)>, Error> {
        let mut found = Values::new();
        let mut growth = SECOND_PAGE_KEYS;
        loop {
            let began = Instant::now();
            let page = match self.page(request.clone()).await {
                Err(error) if error.detail().contains("required revision") => return Ok(None),
                // Only the failure of a single key shows that the size was not the cause.
                Err(error) if (is_too_large(&error) || error.may_pass()) && request.limit > 1 => {
                    (request.limit, growth) = (1, CAUTIOUS_GROWTH);
                    continue;
                }
                page => page?,
            };
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
            }
            found.extend(page.kvs.iter().map(|pair| (pair.key.to_vec(), pair.value.to_vec())));
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                return Ok(Some((request.revision, found)));
            };
            let bytes: usize = page.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            let fitting = fitting_keys(page.kvs.len(), bytes, began.elapsed());
            request.limit = fitting.min(growth * request.limit);
            growth = growth.min(GROWTH);
            request.key = Bytes::from([&last.key[..], &[0]].concat());
        }
    }

    pub(super) async fn page(self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", Effect::Repeatable, request).await
    }
}
