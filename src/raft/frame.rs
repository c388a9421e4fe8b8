//! The format of messages between members: bincode with a CRC-32.

use bincode::config::{Configuration, Limit};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use holdfast_messages::pb::peer::Frame;

/// The largest message between members. A message contains at least one append batch or one snapshot chunk,
/// and each of these has room for an entry with the largest request that a client may send.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
/// Room for an append with one small entry. A buffer that began empty would grow five times for it.
const USUAL_FRAME_BYTES: usize = 256;

type Wire =
    Configuration<bincode::config::LittleEndian, bincode::config::Varint, Limit<MAX_FRAME_BYTES>>;

fn wire() -> Wire {
    bincode::config::standard().with_limit::<MAX_FRAME_BYTES>()
}

/// # Errors
///
/// INTERNAL when `message` is larger than [`MAX_FRAME_BYTES`].
pub fn encode<T: Serialize>(message: &T) -> Result<Frame, Status> {
    let mut body = Vec::with_capacity(USUAL_FRAME_BYTES);
    bincode::serde::encode_into_std_write(message, &mut body, wire())
        .map_err(|error| Status::internal(format!("peer message: {error}")))?;
    let checksum = crc32fast::hash(&body);
    Ok(Frame { body: Bytes::from(body), checksum, ..Frame::default() })
}

/// # Errors
///
/// DATA_LOSS if the checksum or the format is wrong.
pub fn decode<T: DeserializeOwned>(frame: &Frame) -> Result<T, Status> {
    if crc32fast::hash(&frame.body) != frame.checksum {
        return Err(Status::data_loss("peer message: checksum mismatch"));
    }
    let (message, used) = bincode::serde::decode_from_slice(&frame.body, wire())
        .map_err(|error| Status::data_loss(format!("peer message: {error}")))?;
    if used != frame.body.len() {
        return Err(Status::data_loss("peer message: bytes left over"));
    }
    Ok(message)
}

/// For tests: a golden line with the bytes of `message`. Asserts that they decode to the same message.
pub fn golden_line<T: Serialize + DeserializeOwned>(name: &str, message: &T) -> (String, Vec<u8>) {
    let sent = encode(message).expect("small");
    let read: T = decode(&sent).expect("read");
    assert_eq!(encode(&read).expect("small"), sent, "{name}");
    (name.to_owned(), prost::Message::encode_to_vec(&sent))
}

/// For tests: mutates each of the `valid` messages and corrects the checksum. Decoding must return a message or an
/// error, and must not panic. The checksum protects against damage, not against messages of another release.
pub fn fuzz_decode<T: Serialize + DeserializeOwned>(valid: &[T]) {
    let body = |message: &T| encode(message).expect("small").body.to_vec();
    let valid: Vec<Vec<u8>> = valid.iter().map(body).collect();
    holdfast_base::fuzz::mutations(&valid, |bytes, _| {
        let body = Bytes::copy_from_slice(bytes);
        let _ = decode::<T>(&Frame { checksum: crc32fast::hash(&body), body, ..Frame::default() });
    });
}

#[cfg(test)]
mod tests {
    use openraft::raft::{
        AppendEntriesRequest, StreamAppendError, TransferLeaderError, TransferLeaderRequest,
        VoteRequest, VoteResponse,
    };

    use super::super::types::{LogEntry, LogId, Payload, Raft, Vote};
    use super::super::wire;
    use super::*;

    #[test]
    fn a_damaged_frame_is_refused() {
        let frame = encode(&vec![1u64, 2, 3]).expect("small");
        assert_eq!(decode::<Vec<u64>>(&frame).expect("intact"), vec![1, 2, 3]);
        for position in 0..frame.body.len() {
            let mut body = frame.body.to_vec();
            body[position] ^= 1;
            let damaged = Frame { body: body.into(), ..frame.clone() };
            assert!(decode::<Vec<u64>>(&damaged).is_err());
        }
    }

    #[test]
    fn malformed_messages_do_not_panic() {
        let entry = |index| LogEntry {
            log_id: log_id(index),
            payload: openraft::EntryPayload::Normal(Payload(Bytes::from_static(b"an entry"))),
        };
        let append = AppendEntriesRequest::<Raft> {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(log_id(4)),
            entries: vec![entry(5), entry(6)],
            leader_commit: Some(log_id(4)),
        };
        fuzz_decode(&[wire::AppendRequest::from(&append)]);
        let (vote, last) = (Vote::new(3, 1), Some(log_id(4)));
        fuzz_decode(&[
            wire::AppendResponse::from(Ok(last)),
            Err(StreamAppendError::Conflict(log_id(4))).into(),
            Err(StreamAppendError::HigherVote(vote)).into(),
        ]);
        let asked = VoteRequest::<Raft>::new(vote, last);
        // The same request as a pre-vote.
        let before = VoteRequest { leadership_transfer_from: Some(vote), ..asked.clone() };
        fuzz_decode(&[&asked, &before].map(wire::VoteRequest::from));
        let answer = VoteResponse::<Raft>::new(vote, last, true);
        fuzz_decode(&[wire::VoteResponse::from(answer)]);
        let transfer = TransferLeaderRequest::<Raft>::new(vote, 2, last);
        fuzz_decode(&[wire::TransferRequest::from(&transfer)]);
        let not_flushed = TransferLeaderError::LogNotFlushed { expected: last, actual: None };
        fuzz_decode(&[wire::TransferResponse::from(Ok(())), Err(not_flushed).into()]);
    }

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: openraft::alias::CommittedLeaderIdOf::<Raft>::new(2), index }
    }

    #[test]
    fn an_oversized_length_is_refused() {
        let body = Bytes::from_static(&[0xfd, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]);
        let frame = Frame { checksum: crc32fast::hash(&body), body, ..Frame::default() };
        assert!(decode::<Vec<u64>>(&frame).is_err());
    }
}
