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
//!
//! From version 6 on, a *chain* has commands that depend on each other, such as the result of a job and the release of its lock.
//! It has format 6 and the same beginning, and ends with origin, principal and the list of commands. If one of them fails,
//! the later ones are [skipped](CommandEntry::remaining).

use bytes::Bytes;

use super::{
    Command, CommandEntry, Fault, Origin, Principal, Rejection, Reply, SessionAction,
    SessionCommand,
};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, Timestamp};

const FORMAT: u8 = 4;
const FORMAT_OF_SERIES: u8 = 5;
const FORMAT_OF_CHAIN: u8 = 6;
const LENGTH_BYTES: usize = 4;

type Series<A> = ([u8; 8], u8, Origin, Option<Principal>, (LeaseId, u64), Vec<A>);
type Chain<C> = ([u8; 8], u8, Origin, Option<Principal>, C);

impl CommandEntry {
    /// Encodes a series if the first command is of a session, and otherwise a chain. `None` unless there are 1 to 255
    /// commands, which in a series are all of one session and epoch.
    pub fn series(
        at: Timestamp,
        origin: Origin,
        principal: Option<Principal>,
        commands: &[Command],
    ) -> Option<Bytes> {
        let count = commands.len().try_into().ok()?;
        let &Command::Session(SessionCommand { lease, epoch, .. }) = commands.first()? else {
            let chain: Chain<_> = (at.0.to_le_bytes(), count, origin, principal, commands);
            return Some(encoding::encode_exactly(FORMAT_OF_CHAIN, &chain));
        };
        let actions = commands.iter().map(|command| {
            let Command::Session(it) = command else { return None };
            ((it.lease, it.epoch) == (lease, epoch)).then_some(&it.action)
        });
        let actions = actions.collect::<Option<_>>()?;
        let series: Series<_> =
            (at.0.to_le_bytes(), count, origin, principal, (lease, epoch), actions);
        Some(encoding::encode_exactly(FORMAT_OF_SERIES, &series))
    }

    /// The number of commands in an encoded entry, series or chain.
    pub fn count(encoded: &[u8]) -> usize {
        let count =
            encoded.get(9).filter(|_| matches!(encoded[0], FORMAT_OF_SERIES | FORMAT_OF_CHAIN));
        count.map_or(1, |count| (*count).into())
    }

    /// Which of the `later` commands in its entry of the log are applied, after this one has had `reply`. Only the commands
    /// of a series or a chain share an origin, and the failure of a session's command skips nothing.
    pub fn remaining<'a>(
        &self,
        reply: &Result<Reply, Rejection>,
        later: &'a [CommandEntry],
    ) -> &'a [CommandEntry] {
        if reply.as_ref().is_ok_and(Reply::is_success)
            || matches!(self.command, Command::Session(_))
        {
            return later;
        }
        &later[later.iter().take_while(|it| it.origin == self.origin).count()..]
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

    /// Decodes what may stand in a group: a single [`CommandEntry`], a series or a chain.
    ///
    /// # Errors
    ///
    /// As [`CommandEntry::decode`].
    pub fn decode_proposal(bytes: &[u8]) -> Result<Vec<CommandEntry>, Fault> {
        let mut entries = Vec::with_capacity(CommandEntry::count(bytes));
        decode_into(&mut entries, 0, bytes).map(|()| entries)
    }

    /// Decodes an entry of the log: a single [`CommandEntry`], or those of a group, series or chain.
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

/// Adds the commands of an entry, a series or a chain.
fn decode_into(entries: &mut Vec<CommandEntry>, index: u64, bytes: &[u8]) -> Result<(), Fault> {
    let later = |reason| Fault::LaterEntry { index, reason };
    let entry = |at, origin, principal: &Option<Principal>, command| CommandEntry {
        at: Timestamp(u64::from_le_bytes(at)),
        origin,
        command,
        principal: principal.clone(),
    };
    match bytes.first() {
        Some(&FORMAT_OF_SERIES) => {
            let (at, _, origin, principal, (lease, epoch), actions): Series<SessionAction> =
                encoding::decode_as(FORMAT_OF_SERIES, bytes).map_err(later)?;
            let command = |action| Command::Session(SessionCommand { lease, epoch, action });
            entries
                .extend(actions.into_iter().map(|it| entry(at, origin, &principal, command(it))));
        }
        Some(&FORMAT_OF_CHAIN) => {
            let (at, _, origin, principal, commands): Chain<Vec<Command>> =
                encoding::decode_as(FORMAT_OF_CHAIN, bytes).map_err(later)?;
            entries.extend(commands.into_iter().map(|it| entry(at, origin, &principal, it)));
        }
        _ => entries.push(CommandEntry::decode(index, bytes)?),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sessions::leave;
    use holdfast_base::types::MemberId;
    use holdfast_mvcc::TxnReply;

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
    fn a_chain_ends_at_its_first_failure_and_its_format_is_stable() {
        let encode = |call, commands: &[_]| {
            CommandEntry::series(Timestamp(7), entry(call).origin, None, commands).unwrap()
        };
        let chain = encode(2, &[Command::Tick, leave(9, 4)]);
        assert_eq!(
            chain,
            b"\x06\x07\0\0\0\0\0\0\0\x02\x03\x02\0\x02\x08\x1c\x12\x01\x03\x04".as_slice()
        );
        assert_eq!(CommandEntry::count(&chain), 2);
        assert!((1..chain.len()).all(|end| CommandEntry::decode_all(1, &chain[..end]).is_err()));
        let group = CommandEntry::group(&[chain, encode(3, &[leave(9, 5), leave(9, 6)])]);
        let all = CommandEntry::decode_all(1, &group).unwrap();
        assert_eq!(all[..2], [entry(2), CommandEntry { command: leave(9, 4), ..entry(2) }]);
        let txn = |succeeded| Ok(Reply::Txn(TxnReply { succeeded, responses: Vec::new() }));
        assert_eq!(all[0].remaining(&txn(true), &all[1..]), &all[1..]);
        for failure in [txn(false), Ok(Reply::Busy), Err(Rejection::NoSpace)] {
            assert_eq!(all[0].remaining(&failure, &all[1..]), &all[2..]);
            assert_eq!(all[2].remaining(&failure, &all[3..]), &all[3..], "a series continues");
        }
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
