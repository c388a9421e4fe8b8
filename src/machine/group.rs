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

use bytes::Bytes;

use super::{CommandEntry, Fault};

/// The first cluster version in which all members can read a group.
pub const GROUPS_SINCE: u32 = 1;

const FORMAT: u8 = 4;
const LENGTH_BYTES: usize = 4;

impl CommandEntry {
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

    /// Decodes an entry of the log: a single [`CommandEntry`], or those of a group.
    ///
    /// # Errors
    ///
    /// As [`CommandEntry::decode`].
    pub fn decode_all(index: u64, bytes: &[u8]) -> Result<Vec<CommandEntry>, Fault> {
        let Some((&FORMAT, mut rest)) = bytes.split_first() else {
            return Ok(vec![CommandEntry::decode(index, bytes)?]);
        };
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let entry = rest.split_first_chunk::<LENGTH_BYTES>().and_then(|(length, tail)| {
                tail.split_at_checked(u32::from_le_bytes(*length) as usize)
            });
            let (entry, tail) = entry.ok_or_else(|| Fault::Undecodable {
                index,
                reason: "a group ends within an entry".to_owned(),
            })?;
            entries.push(CommandEntry::decode(index, entry)?);
            rest = tail;
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Command, Origin};
    use crate::types::{MemberId, Timestamp};

    fn entry(call: u64) -> CommandEntry {
        let origin = Origin { member: MemberId(3), call };
        CommandEntry { at: Timestamp(7), origin, command: Command::Tick, principal: None }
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
