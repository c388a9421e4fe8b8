//! Numbered writes, which a client can repeat safely. `proto/holdfast/v1/keys.proto` has the protocol, and
//! `state_machine/receipts.rs` the rules.

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use holdfast_base::types::LeaseId;
use holdfast_grpc::{callers, status};
use holdfast_messages::pb::holdfastpb::{OpenWriterRequest, OpenWriterResponse};
use holdfast_node::{Applied, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{KvWrite, RECEIPTS_SINCE, Reply, Right, WriteNumber};

/// The metadata key of a request for its number.
pub const WRITE: &str = "holdfast-write";
/// The metadata key of a response that every repetition will get too.
pub const WRITE_FINAL: &str = "holdfast-write-final";

/// Long enough that renewals cost little even beside rare writes. A client that crashes leaves its receipts for this long.
/// The pause after a restore covers every lease of up to ten minutes, and a writer must not lengthen it.
const WRITER_TTL_SECONDS: i64 = 900;

/// The number in the metadata of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Number {
    lease: LeaseId,
    value: u64,
    slot: u16,
    abandoned: u64,
}

impl Number {
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a malformed or repeated value.
    pub fn from_metadata(metadata: &MetadataMap) -> Result<Option<Number>, Status> {
        let mut values = metadata.get_all(WRITE).into_iter();
        let Some(value) = values.next() else { return Ok(None) };
        let number = value.to_str().ok().and_then(Number::parse);
        number.filter(|_| values.next().is_none()).map(Some).ok_or_else(|| {
            status::bad_request(format!(
                "{WRITE} must be one LEASE.NUMBER.SLOT.ABANDONED in decimal, with a SLOT up to 65535 and a NUMBER above ABANDONED"
            ))
        })
    }

    fn parse(text: &str) -> Option<Number> {
        let mut parts = text.split('.');
        let number = Number {
            lease: LeaseId(parts.next()?.parse().ok()?),
            value: parts.next()?.parse().ok()?,
            slot: parts.next().unwrap_or("0").parse().ok()?,
            abandoned: parts.next().unwrap_or("0").parse().ok()?,
        };
        (parts.next().is_none() && number.value > number.abandoned).then_some(number)
    }

    pub fn of_write(self, op: &KvWrite, has_room: bool) -> WriteNumber {
        let Number { lease, value: number, slot, abandoned } = self;
        WriteNumber { lease, number, slot, abandoned, checksum: op.checksum(), has_room }
    }
}

/// The result of a numbered write, with that of the first attempt in place of a repetition's.
pub(super) fn first_result(applied: Result<Applied, Failure>) -> Result<Applied, Failure> {
    let Ok(Applied { reply: Reply::Repeated(receipt), .. }) = &applied else { return applied };
    let (revision, reply) = receipt.response();
    Ok(Applied { revision, reply: reply? })
}

pub(super) fn mark_final(metadata: &mut MetadataMap) {
    metadata.insert(WRITE_FINAL, 1.into());
}

/// Serves `Keys/OpenWriter`.
pub(super) async fn open_writer(
    node: &Node,
    request: Request<OpenWriterRequest>,
) -> Result<Response<OpenWriterResponse>, Status> {
    // Another member may have raised the version, or granted the lease.
    node.reader.read_barrier().await.map_err(status::holdfast_status)?;
    if !node.replica.supports(RECEIPTS_SINCE) {
        return Err(status::holdfast_status(Failure::NotYetSupported));
    }
    let caller = callers::caller(node, request.metadata()).await?;
    caller.check_user()?;
    let lease = LeaseId(request.get_ref().lease);
    let is_own = node.replica.machine().can_number_writes(lease, caller.user());
    if is_own
        && node.logins.check_lease(&caller, Right::Write, lease).is_ok()
        && let Some(ttl_seconds) = node.leases.lease_renew(lease).await?
    {
        return Ok(Response::new(OpenWriterResponse { lease: lease.0, ttl_seconds }));
    }
    let ttl_seconds = WRITER_TTL_SECONDS.max(node.limits().min_lease_ttl_seconds);
    let granted = super::lease::grant(node, caller, LeaseId::NONE, ttl_seconds).await?;
    let Reply::LeaseGranted { id, ttl_seconds } = granted.reply else {
        return Err(status::mismatched_reply());
    };
    Ok(Response::new(OpenWriterResponse { lease: id.0, ttl_seconds }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(values: &[&str]) -> Result<Option<Number>, Status> {
        let mut metadata = MetadataMap::new();
        values.iter().for_each(|value| _ = metadata.append(WRITE, value.parse().unwrap()));
        Number::from_metadata(&metadata)
    }

    #[test]
    fn a_number_has_two_to_four_parts() {
        let number =
            |slot, abandoned| Some(Number { lease: LeaseId(-7), value: 9, slot, abandoned });
        assert_eq!(parsed(&[]).unwrap(), None);
        assert_eq!(parsed(&["-7.9"]).unwrap(), number(0, 0));
        assert_eq!(parsed(&["-7.9.65535.8"]).unwrap(), number(65_535, 8));
    }

    #[test]
    fn a_malformed_number_is_refused() {
        for value in ["", "7", "7.", "7.0", "7b.1", "7.1.65536", "7.2.0.2", "7.2.0.1.0", "7.1, 7.2"]
        {
            assert_eq!(
                parsed(&[value]).unwrap_err().code(),
                tonic::Code::InvalidArgument,
                "{value}"
            );
        }
        assert!(parsed(&["7.1", "7.2"]).is_err());
    }
}
