//! Conversion between protobuf messages and the types of the machine.
//!
//! A request becomes a command only after all checks that need no state. They run in etcd's order, so a request
//! with several errors gets the same error as from etcd. Keys and values are shared by reference count. The
//! node copies them once when it encodes the proposal.

mod alarm;
mod duplicates;
mod peer_urls;
mod reply;
mod request;

pub use alarm::{AlarmOperation, alarm, alarm_response};
pub use peer_urls::peer_urls;
pub use reply::{
    delete_range_response, key_value, lease_time_to_live_response, members, put_response,
    range_response, range_stream_response, txn_response,
};
pub use request::{
    check_size, delete_range, is_serializable, lease_ttl_seconds, owned_range, put, range,
    range_stream, txn,
};
