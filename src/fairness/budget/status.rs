//! The gRPC error of a call for which the budget has no memory.

use tonic::Status;

use super::Exhausted;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_messages::reason::with_reason;

impl From<Exhausted> for Status {
    fn from(exhausted: Exhausted) -> Status {
        let text = match exhausted {
            Exhausted::Busy => {
                "holdfast: too many requests: this member's memory for clients is used up; \
                 try again, have fewer calls and watches open, or give the member more memory; \
                 `holdfast usage` shows who its clients are"
                    .to_owned()
            }
            Exhausted::OverShare(limit) => format!("holdfast: too many requests: {limit}"),
            Exhausted::TooLarge { bytes } => format!(
                "holdfast: the message needs {bytes} bytes of memory, more than this member has free; \
                 ask for less at a time, or give the member more memory"
            ),
        };
        with_reason(Status::resource_exhausted(text), Reason::TooManyRequests)
    }
}
