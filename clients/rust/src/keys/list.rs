//! Reads all keys with a prefix, page by page at one revision.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Keys, copied};
use crate::calls::Effect;
use crate::client::Client;
use crate::error::Error;
use crate::pb::etcd::{RangeRequest, RangeResponse};
use crate::pb::holdfast::Reason;

/// The number of keys in a page follows their size.
const FIRST_PAGE_KEYS: i64 = 4;
const MAX_PAGE_KEYS: i64 = 10_000;
const PAGE_BYTES: i64 = 2 << 20;
/// How often a listing starts again after a compaction.
const MAX_LISTINGS: usize = 8;

pub(super) type Values = BTreeMap<Vec<u8>, Vec<u8>>;

impl Client {
    /// All keys with this prefix, with their values at one revision.
    pub async fn list(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let range = span(prefix.as_ref());
        Ok(self.keys()?.list(&range).await?.1)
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

impl Keys<'_> {
    /// A revision, and the keys that were in `range` then.
    pub(super) async fn list(self, range: &RangeRequest) -> Result<(i64, Values), Error> {
        for _ in 0..MAX_LISTINGS {
            let generation = self.session.route.generation();
            let listing =
                self.pages(RangeRequest { limit: FIRST_PAGE_KEYS, ..range.clone() }).await?;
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
        loop {
            let page = match self.page(request.clone()).await {
                Err(error) if error.detail().contains("required revision") => return Ok(None),
                Err(error) if is_too_large(&error) && request.limit > 1 => {
                    request.limit /= 2;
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
            let fitting = request.limit * PAGE_BYTES / bytes.max(1) as i64 + 1;
            request.limit = fitting.min(8 * request.limit).min(MAX_PAGE_KEYS);
            request.key = Bytes::from([&last.key[..], &[0]].concat());
        }
    }

    pub(super) async fn page(self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", Effect::Reads, request).await
    }
}
