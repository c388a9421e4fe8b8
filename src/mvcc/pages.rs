//! A range of any size, read page by page at one revision.
//!
//! Between two pages only the next key is kept, so a slow reader costs no memory. For the same reason a
//! compaction does not wait for the reader: once it passes the revision of the pages, the next page is
//! refused like any other read at that revision.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use super::{Range, Record, RevisionError, Snapshot, View};
use holdfast_base::types::KeyRange;

/// The largest page, unless a single pair is larger. Small enough to be encoded and sent without delaying
/// other tasks, and below the message limit of every gRPC library.
pub const PAGE_BYTES: usize = 256 << 10;

/// The encoded size of a pair without its key and value, assuming large integers and lengths.
const PAIR_OVERHEAD_BYTES: usize = 48;

/// A range that is being read.
pub struct Pages {
    view: View,
    /// The part that is still to be read; at a fixed revision after the first page.
    rest: Range,
    /// How many more pairs the limit allows.
    remaining_limit: usize,
    state: State,
}

enum State {
    /// No page was read yet.
    NotStarted,
    /// `current`: the store's revision when the first page was read. `count`: the number of pairs in the
    /// range; without a limit, those read so far.
    Started {
        current: i64,
        count: i64,
    },
    Ended,
}

/// Some pairs of a range, in key order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    pub records: Vec<Record>,
    /// On the last page only.
    pub end: Option<PagesEnd>,
}

/// The response fields that describe the whole range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PagesEnd {
    /// The revision of the store when the first page was read.
    pub revision: i64,
    /// Whether the limit left out pairs.
    pub more: bool,
    /// The number of pairs in the range, including those that the limit left out.
    pub count: i64,
}

impl Pages {
    /// # Panics
    ///
    /// If `query` has filters or an order other than by key.
    pub fn new(view: View, query: Range) -> Pages {
        assert!(
            query.is_in_key_order() && !query.has_filters(),
            "the response needs all pairs at once"
        );
        let remaining_limit = usize::try_from(query.limit).ok().filter(|limit| *limit > 0);
        Pages {
            view,
            remaining_limit: remaining_limit.unwrap_or(usize::MAX),
            rest: query,
            state: State::NotStarted,
        }
    }

    /// The next page; `None` after the last one, which has [`Page::end`] set. Only the first page can be
    /// empty, if it is also the last.
    ///
    /// # Errors
    ///
    /// As [`View::range`]; also [`RevisionError::Compacted`] if the revision of the earlier pages was compacted
    /// since. No more pages follow an error.
    pub fn next_page(&mut self) -> Result<Option<Page>, RevisionError> {
        self.next_page_within(usize::MAX).expect("no read takes so many steps")
    }

    /// As [`Pages::next_page`], but `None` if that takes `steps` steps or more, counted as by
    /// [`View::range_within`]. The next call then retries the same page.
    pub fn next_page_within(
        &mut self,
        steps: usize,
    ) -> Option<Result<Option<Page>, RevisionError>> {
        if matches!(self.state, State::Ended) {
            return Some(Ok(None));
        }
        let read = self.view.read_within(steps, |state| match state.resolve(&self.rest) {
            Ok(revision) => (Ok((revision, self.read_page(state.at(revision)))), revision),
            Err(rejection) => (Err(rejection), i64::MAX),
        })?;
        Some(match read {
            Ok((revision, data)) => Ok(Some(self.finish_page(revision, data))),
            Err(rejection) => {
                self.state = State::Ended;
                Err(rejection)
            }
        })
    }

    /// As [`View::cancel_on`].
    pub fn cancel_on(&mut self, cancelled: Arc<AtomicBool>) {
        self.view.cancel_on(cancelled);
    }

    /// Makes a page of the pairs read at `revision`, and advances the remaining range past them.
    fn finish_page(&mut self, revision: i64, data: PageData) -> Page {
        let PageData { records, counted, next } = data;
        let (current, count) = match self.state {
            State::Started { current, count } => (current, count + counted),
            _ => (self.view.revision(), counted),
        };
        self.remaining_limit -= records.len();
        self.rest.revision = revision;
        let more = next.is_some() && self.remaining_limit == 0;
        match next {
            Some(next) if !more => {
                self.state = State::Started { current, count };
                self.rest.range = match &self.rest.range {
                    KeyRange::Span { end, .. } => KeyRange::Span { start: next, end: end.clone() },
                    KeyRange::One(_) | KeyRange::From(_) => KeyRange::From(next),
                };
                Page { records, end: None }
            }
            _ => {
                self.state = State::Ended;
                Page { records, end: Some(PagesEnd { revision: current, more, count }) }
            }
        }
    }

    fn read_page(&self, state: Snapshot<'_>) -> PageData {
        let is_first = matches!(self.state, State::NotStarted);
        let Range { range, limit, keys_only, count_only, .. } = &self.rest;
        let mut data = PageData::default();
        let mut free_bytes = PAGE_BYTES;
        if !count_only {
            state.scan(range, |record| {
                let value_bytes = if *keys_only { 0 } else { record.value().len() };
                let bytes = record.key().len() + value_bytes + PAIR_OVERHEAD_BYTES;
                let fits = bytes <= free_bytes || data.records.is_empty();
                if !fits || data.records.len() == self.remaining_limit {
                    data.next = Some(Bytes::copy_from_slice(record.key()));
                    return false;
                }
                free_bytes = free_bytes.saturating_sub(bytes);
                data.records.push(record.clone());
                true
            });
        }
        if *limit <= 0 && !count_only {
            data.counted = data.records.len() as i64;
        } else if is_first {
            data.counted = state.count(range);
        }
        data
    }
}

/// The data read for one page.
#[derive(Default)]
struct PageData {
    records: Vec<Record>,
    /// How much to add to the count of the range.
    counted: i64,
    /// The first key in the range that was not read.
    next: Option<Bytes>,
}
