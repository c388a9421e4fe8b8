//! Divides the locks that a user may read into parts that a member lists without a denial.
//!
//! Rights are ranges of keys, and the lock `NAME` needs the whole prefix `NAME/`. That lies in one of the shortest
//! prefixes that fit into a range. So the lock's name begins with that prefix, or is that prefix without its slash.
//!
//! The usual range is one prefix. Any other consists of hundreds, so only those that have a key are found.

use bytes::Bytes;

use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use holdfast_base::types::KeyRange;
use holdfast_messages::pb::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_messages::pb::holdfastpb::{KeySpan, RightsResponse};

#[derive(Debug, Clone)]
pub enum Part {
    /// One lock.
    Name(Bytes),
    /// All locks whose names begin with this.
    Prefix(Bytes),
}

/// The readable parts of `prefix`, in the order of names. `None` if the user may read no key with that prefix.
pub async fn parts(
    endpoints: &mut Endpoints,
    prefix: &[u8],
) -> Result<Option<Vec<Part>>, ClientError> {
    let rights: RightsResponse = endpoints.call("/holdfast.v1.Inspector/Rights", ()).await?;
    let wanted = Span::prefix(prefix);
    let spans = rights.readable.into_iter().map(|it| Span::from(it).within(&wanted));
    let spans = Vec::from_iter(spans.filter(|it| it.ends_after(&it.start)));
    let mut parts = Vec::new();
    for span in &spans {
        let mut rest = Some(span.start.clone());
        while let Some(start) = rest.filter(|it| span.ends_after(it))
            && let Some(key) = first_key(endpoints, start, span).await?
        {
            let Some(found) = span.shortest_prefix_of(&key) else {
                rest = Some([&key[..], b"\0"].concat().into());
                continue;
            };
            let name = found.strip_suffix(b"/").filter(|name| !name.is_empty());
            parts.extend(name.map(|name| Part::Name(key.slice_ref(name))));
            parts.push(Part::Prefix(key.slice_ref(found)));
            rest = Span::prefix(found).end;
        }
    }
    parts.sort_by_key(|(Part::Name(start) | Part::Prefix(start))| start.clone());
    Ok((!spans.is_empty()).then_some(parts))
}

/// The first key of `span` from `start` on.
async fn first_key(
    endpoints: &mut Endpoints,
    start: Bytes,
    span: &Span,
) -> Result<Option<Bytes>, ClientError> {
    let range_end = span.end.clone().unwrap_or(Bytes::from_static(b"\0"));
    let request =
        RangeRequest { key: start, range_end, limit: 1, keys_only: true, ..Default::default() };
    let found: RangeResponse = endpoints.call("KV/Range", request).await?;
    Ok(found.kvs.into_iter().next().map(|pair| pair.key))
}

/// The keys from `start` on, and before `end` if there is one.
struct Span {
    start: Bytes,
    end: Option<Bytes>,
}

impl From<KeySpan> for Span {
    fn from(KeySpan { key, range_end }: KeySpan) -> Span {
        Span { start: key, end: Some(range_end).filter(|end| end != &b"\0"[..]) }
    }
}

impl Span {
    fn prefix(prefix: &[u8]) -> Span {
        match KeyRange::prefix(prefix) {
            KeyRange::Span { start, end } => Span { start, end: Some(end) },
            endless => Span { start: endless.start().clone(), end: None },
        }
    }

    fn within(self, other: &Span) -> Span {
        let end = self.end.into_iter().chain(other.end.clone()).min();
        Span { start: self.start.max(other.start.clone()), end }
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < end)
    }

    /// The shortest beginning of `key` that only keys of this span have.
    fn shortest_prefix_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        (1..=key.len()).map(|length| &key[..length]).find(|prefix| {
            *prefix >= &self.start[..]
                && self.end.as_ref().is_none_or(|end| !end.starts_with(prefix))
        })
    }
}
