//! A cache of encoded events, shared by all watch streams of a member.

use std::sync::Mutex;

use bytes::Bytes;

use super::convert::key_value;
use holdfast_base::sync::locked;
use holdfast_base::types::Revision;
use holdfast_messages::pb::{mvccpb, pack};
use holdfast_mvcc::Event;

/// The number of cached events. Most events that streams have not sent yet belong to the last few revisions.
const CACHE_SLOTS: usize = 256;

/// Larger events are encoded for each stream. This limits the cache to 1 MiB.
const MAX_CACHED_EVENT_BYTES: usize = 4096;

/// The most recent events in encoded form. A member has one such cache.
pub struct PackedEvents {
    /// Each event has a fixed slot, in which it replaces the previous one.
    cached: Mutex<Vec<Option<CachedEvent>>>,
}

struct CachedEvent {
    revision: Revision,
    /// Whether the event contains the previous pair, which only some watches request.
    with_prev: bool,
    packed: Bytes,
}

impl Default for PackedEvents {
    fn default() -> PackedEvents {
        PackedEvents { cached: Mutex::new((0..CACHE_SLOTS).map(|_| None).collect()) }
    }
}

impl PackedEvents {
    /// Encodes each of `events` as a field of a response.
    pub fn pack(&self, events: &[Event]) -> Vec<Bytes> {
        let mut cached = locked(&self.cached);
        events.iter().map(|event| pack_one(&mut cached, event)).collect()
    }
}

fn pack_one(cached: &mut [Option<CachedEvent>], event: &Event) -> Bytes {
    let (revision, with_prev) = (event.record.mod_revision(), event.prev.is_some());
    let slot = (revision.main as usize).wrapping_add(revision.sub as usize) % CACHE_SLOTS;
    if let Some(cached) = &cached[slot]
        && cached.revision == revision
        && cached.with_prev == with_prev
    {
        return cached.packed.clone();
    }
    let packed = pack(&convert(event));
    if packed.len() <= MAX_CACHED_EVENT_BYTES {
        cached[slot] = Some(CachedEvent { revision, with_prev, packed: packed.clone() });
    }
    packed
}

/// The event as clients see it.
pub fn convert(event: &Event) -> mvccpb::Event {
    let record = &event.record;
    let (kind, kv) = if record.is_tombstone() {
        let kv = mvccpb::KeyValue {
            key: Bytes::copy_from_slice(record.key()),
            mod_revision: record.mod_revision().main,
            ..mvccpb::KeyValue::default()
        };
        (mvccpb::event::EventType::Delete, kv)
    } else {
        (mvccpb::event::EventType::Put, key_value(record))
    };
    let prev_kv = event.prev.as_ref().map(key_value);
    mvccpb::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::types::LeaseId;
    use holdfast_mvcc::{Record, RecordParts};

    fn record(main: i64, sub: u32, value_bytes: usize) -> Record {
        Record::new(RecordParts {
            key: format!("{main}.{sub}").as_bytes(),
            value: &vec![b'v'; value_bytes],
            create_revision: 1,
            mod_revision: Revision::new(main, sub),
            version: 2,
            lease: LeaseId(0),
        })
    }

    fn event(main: i64, sub: u32, value_bytes: usize, prev: bool) -> Event {
        let prev = prev.then(|| record(main - 1, 0, 9));
        Event { record: record(main, sub, value_bytes), prev }
    }

    #[test]
    fn the_cache_never_returns_another_event() {
        let events = PackedEvents::default();
        let cached = CACHE_SLOTS as i64;
        let all = [
            event(7, 0, 3, false),
            event(7, 0, 3, true),
            event(7 + cached, 0, 3, false),
            event(6, 1, 3, false),
            event(7, 1, 3, false),
            event(7, 0, 3, false),
            event(8, 0, MAX_CACHED_EVENT_BYTES, false),
        ];
        for _ in 0..2 {
            let packed = events.pack(&all);
            let expected: Vec<Bytes> = all.iter().map(|event| pack(&convert(event))).collect();
            assert_eq!(packed, expected);
        }
    }

    #[test]
    fn an_event_is_encoded_once() {
        let events = PackedEvents::default();
        let first = events.pack(&[event(7, 0, 3, false)]);
        let second = events.pack(&[event(7, 0, 3, false)]);
        assert_eq!(first[0].as_ptr(), second[0].as_ptr());
        let large = event(8, 0, MAX_CACHED_EVENT_BYTES, false);
        events.pack(&[large]);
        let cached = events.cached.lock().expect("no thread panicked");
        assert!(
            cached.iter().flatten().all(|cached| cached.packed.len() <= MAX_CACHED_EVENT_BYTES)
        );
    }
}
