//! Several commands in one entry of the log, because consensus costs the same for one command as for many.
//!
//! Each command is encoded as a [`CommandEntry`] of its own, with its own time, origin and user. It is applied as
//! if it had its own entry in the log: it has its own revision and answer.
//!
//! ```text
//! 0    u8   format, 4
//! for each command:
//!      u32  length, little-endian
//!           the entry
//! ```
//!
//! From cluster version 3 on, the commands that a session has ready form a *series*. It names their time, origin, user,
//! lease and epoch only once, and can stand wherever an entry can. Its commands are applied in the same way.
//!
//! ```text
//! 0    u8   format, 5
//! 1    u64  the time, as in an entry
//! 9    u8   the number of commands
//! 10        origin, principal, lease, epoch and the list of actions
//! ```

use bytes::Bytes;

use super::{Command, CommandEntry, Fault, Origin, Principal, SessionAction, SessionCommand};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, Timestamp};

/// The first cluster version in which every leader accepts a series from a follower.
pub const FORWARDED_SERIES_SINCE: u32 = 6;

const FORMAT: u8 = 4;
const FORMAT_OF_SERIES: u8 = 5;
const LENGTH_BYTES: usize = 4;

type Series<A> = ([u8; 8], u8, Origin, Option<Principal>, (LeaseId, u64), Vec<A>);

impl CommandEntry {
    /// Encodes a series. `None` unless there are 1 to 255 commands, all of one session and epoch.
    pub fn series(
        at: Timestamp,
        origin: Origin,
        principal: Option<Principal>,
        commands: &[Command],
    ) -> Option<Bytes> {
        let &Command::Session(SessionCommand { lease, epoch, .. }) = commands.first()? else {
            return None;
        };
        let actions = commands.iter().map(|command| match command {
            Command::Session(it) if (it.lease, it.epoch) == (lease, epoch) => Some(&it.action),
            _ => None,
        });
        let (count, actions) = (commands.len().try_into().ok()?, actions.collect::<Option<_>>()?);
        let series: Series<_> =
            (at.0.to_le_bytes(), count, origin, principal, (lease, epoch), actions);
        Some(encoding::encode_exactly(FORMAT_OF_SERIES, &series))
    }

    /// The number of commands in an encoded entry or series.
    pub fn count(encoded: &[u8]) -> usize {
        encoded.get(9).filter(|_| encoded[0] == FORMAT_OF_SERIES).map_or(1, |count| (*count).into())
    }

    /// Combines encoded entries. A single entry is returned unchanged.
    pub fn group(entries: &[Bytes]) -> Bytes {
        if let [entry] = entries {
            return entry.clone();
        }
        let bytes: usize = entries.iter().map(|entry| LENGTH_BYTES + entry.len()).sum();
        let mut group = Vec::with_capacity(1 + bytes);
        group.push(FORMAT);
        for entry in entries {
            group.extend((entry.len() as u32).to_le_bytes());
            group.extend_from_slice(entry);
        }
        group.into()
    }

    /// Decodes what may stand in a group: a single [`CommandEntry`], or a series.
    ///
    /// # Errors
    ///
    /// As [`CommandEntry::decode`].
    pub fn decode_proposal(bytes: &[u8]) -> Result<Vec<CommandEntry>, Fault> {
        let mut entries = Vec::with_capacity(CommandEntry::count(bytes));
        decode_into(&mut entries, 0, bytes).map(|()| entries)
    }

    /// Decodes an entry of the log: a single [`CommandEntry`], or those of a group or series.
    ///
    /// # Errors
    ///
    /// As [`CommandEntry::decode`].
    pub fn decode_all(index: u64, bytes: &[u8]) -> Result<Vec<CommandEntry>, Fault> {
        let parts = match bytes.split_first() {
            Some((&FORMAT, group)) => &split_group(index, group)?[..],
            _ => &[bytes],
        };
        let count = parts.iter().map(|part| CommandEntry::count(part)).sum();
        let mut entries = Vec::with_capacity(count);
        for part in parts {
            decode_into(&mut entries, index, part)?;
        }
        Ok(entries)
    }
}

/// The encoded entries and series of a group, after its format.
fn split_group(index: u64, mut rest: &[u8]) -> Result<Vec<&[u8]>, Fault> {
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let part = rest
            .split_first_chunk::<LENGTH_BYTES>()
            .and_then(|(length, tail)| tail.split_at_checked(u32::from_le_bytes(*length) as usize));
        let (part, tail) = part.ok_or_else(|| Fault::Undecodable {
            index,
            reason: "a group ends within an entry".to_owned(),
        })?;
        parts.push(part);
        rest = tail;
    }
    Ok(parts)
}

/// Adds the commands of an entry or a series.
fn decode_into(entries: &mut Vec<CommandEntry>, index: u64, bytes: &[u8]) -> Result<(), Fault> {
    if bytes.first() != Some(&FORMAT_OF_SERIES) {
        return CommandEntry::decode(index, bytes).map(|entry| entries.push(entry));
    }
    let (at, _, origin, principal, (lease, epoch), actions): Series<SessionAction> =
        encoding::decode_as(FORMAT_OF_SERIES, bytes)
            .map_err(|reason| Fault::LaterEntry { index, reason })?;
    entries.extend(actions.into_iter().map(|action| CommandEntry {
        at: Timestamp(u64::from_le_bytes(at)),
        origin,
        command: Command::Session(SessionCommand { lease, epoch, action }),
        principal: principal.clone(),
    }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sessions::leave;
    use holdfast_base::types::MemberId;

    fn entry(call: u64) -> CommandEntry {
        let origin = Origin { member: MemberId(3), call };
        CommandEntry { at: Timestamp(7), origin, command: Command::Tick, principal: None }
    }

    #[test]
    fn a_series_is_decoded_as_its_commands_and_its_format_is_stable() {
        let (commands, principal) = ([leave(9, 4), leave(9, 5)], Some(Principal::Server));
        let encode = |commands: &[_]| {
            CommandEntry::series(Timestamp(0), entry(2).origin, principal.clone(), commands)
        };
        let series = CommandEntry::stamp(&encode(&commands).unwrap(), Timestamp(7)).unwrap();
        assert_eq!(
            series,
            b"\x05\x07\0\0\0\0\0\0\0\x02\x03\x02\x01\0\x12\x01\x02\x03\x04\x03\x05".as_slice()
        );
        assert_eq!([&series, &entry(1).encode()].map(|it| CommandEntry::count(it)), [2, 1]);
        assert!((1..series.len()).all(|end| CommandEntry::decode_all(1, &series[..end]).is_err()));
        let [first, second] = commands.map(|command| CommandEntry {
            command,
            principal: principal.clone(),
            ..entry(2)
        });
        let group = CommandEntry::group(&[entry(1).encode(), series, entry(3).encode()]);
        assert_eq!(
            CommandEntry::decode_all(1, &group).unwrap(),
            [entry(1), first, second, entry(3)]
        );
        assert_eq!(encode(&[leave(9, 4), leave(8, 5)]), None);
    }

    #[test]
    fn a_group_round_trips_and_its_format_is_stable() {
        let entries = [1, 2, 300].map(entry);
        let encoded = entries.each_ref().map(CommandEntry::encode);
        let group = CommandEntry::group(&encoded);
        let expected = b"\x04\x0c\0\0\0\x01\x07\0\0\0\0\0\0\0\x03\x01\x08\
            \x0c\0\0\0\x01\x07\0\0\0\0\0\0\0\x03\x02\x08\
            \x0e\0\0\0\x01\x07\0\0\0\0\0\0\0\x03\xfb\x2c\x01\x08";
        assert_eq!(group, expected.as_slice());
        assert_eq!(CommandEntry::decode_all(1, &group).expect("a group"), entries);
        assert_eq!(CommandEntry::group(&encoded[..1]), encoded[0], "a single entry is not a group");
        assert_eq!(CommandEntry::decode_all(1, &encoded[0]).expect("an entry"), entries[..1]);
        for length in 2..group.len() {
            let is_whole = [17, 33].contains(&length);
            assert_eq!(CommandEntry::decode_all(1, &group[..length]).is_ok(), is_whole, "{length}");
        }
        let refused = CommandEntry::decode(1, &group).expect_err("no entry").to_string();
        assert!(refused.contains("later release"), "{refused}");
    }
}
