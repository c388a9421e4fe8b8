//! The stored form of one row of [`super::history`]: an encoded [`PastPlace`], alone or after a head.
//!
//! ```text
//! from version 3: WITH_HEAD,  notes, exit code, length of the name, name
//! from version 7: WITH_CLASS, notes, exit code, length of the name, class, length of the label, name, label
//! ```
//!
//! Each number has one byte, but the length of the label two, in little-endian order. A longer text is left out. The lowest bit
//! of the notes is set if there is an exit code. The others are a [`GiveUpCause`], or zero.

use serde::Deserialize;

use super::history::{Group, NameHash};
use super::history_class::Class;
use super::{ANNOTATIONS_SINCE, End, EndedBy, GiveUpCause, PastJob, PastPlace};
use crate::{ClusterVersion, NOTES_SINCE};
use holdfast_base::encoding;
use holdfast_base::types::Timestamp;

const WITH_HEAD: u8 = 2;
const WITH_CLASS: u8 = 3;
const HAS_CODE: u8 = 1;

/// Where a head has the bytes that change later.
const NOTES_AT: usize = 1;
const CODE_AT: usize = 2;
const CLASS_AT: usize = 4;

#[derive(Default)]
pub(super) struct Row<'a> {
    pub has_head: bool,
    pub name: &'a [u8],
    pub class: Option<Class>,
    label: &'a [u8],
    exit_code: Option<u8>,
    given_up: Option<GiveUpCause>,
    place: &'a [u8],
}

/// The first fields of a [`PastPlace`], which decode without an allocation.
#[derive(Deserialize)]
pub(super) struct Times<'a> {
    _lock: NameHash,
    pub token: i64,
    #[serde(borrow)]
    _owner_client_and_user: [&'a [u8]; 3],
    _share: (u32, u32, Option<u32>),
    pub joined_at: Timestamp,
    pub granted_at: Option<Timestamp>,
    pub ended_at: Timestamp,
}

impl<'a> Row<'a> {
    /// Appends the row of `place`, which has left the lock `name`.
    pub fn write(
        row: &mut Vec<u8>,
        name: &[u8],
        place: &PastPlace,
        class: Class,
        version: ClusterVersion,
    ) {
        let name_length = u8::try_from(name.len()).unwrap_or(0);
        let name = &name[..name_length.into()];
        if version.number >= ANNOTATIONS_SINCE {
            let label_length = u16::try_from(place.label.len()).unwrap_or(0);
            row.extend([WITH_CLASS, 0, 0, name_length, class as u8]);
            row.extend(label_length.to_le_bytes());
            row.extend_from_slice(name);
            row.extend_from_slice(&place.label.as_bytes()[..label_length.into()]);
        } else if version.number >= NOTES_SINCE {
            row.extend([WITH_HEAD, 0, 0, name_length]);
            row.extend_from_slice(name);
        }
        encoding::append(place, row);
    }

    pub fn split(row: &'a [u8]) -> Row<'a> {
        Row::after_head(row).unwrap_or(Row { place: row, ..Row::default() })
    }

    fn after_head(row: &'a [u8]) -> Option<Row<'a>> {
        let (&[format, notes, code, name_length], rest) = row.split_first_chunk()?;
        let (class, label_length, rest) = match (format, rest) {
            (WITH_HEAD, rest) => (None, 0, rest),
            (WITH_CLASS, &[class, low, high, ref rest @ ..]) => {
                (Some(*Class::ALL.get(usize::from(class))?), u16::from_le_bytes([low, high]), rest)
            }
            _ => return None,
        };
        let (name, rest) = rest.split_at_checked(name_length.into())?;
        let (label, place) = rest.split_at_checked(label_length.into())?;
        let exit_code = (notes & HAS_CODE != 0).then_some(code);
        let given_up = GiveUpCause::ALL.into_iter().find(|cause| *cause as u8 == notes >> 1);
        Some(Row { has_head: true, name, class, label, exit_code, given_up, place })
    }

    /// Checks a stored row. Returns its group and its user.
    pub fn check(&self) -> Result<(Group, String), String> {
        let place: PastPlace = encoding::decode(self.place)?;
        Ok(((place.lock, self.class.unwrap_or(Class::before_version_7(&place))), place.user))
    }

    pub fn decode(&self) -> PastJob {
        let mut place: PastPlace =
            encoding::decode(self.place).expect("a row was encoded or checked");
        place.label = String::from_utf8_lossy(self.label).into_owned();
        if let Some(cause) = self.given_up {
            // Commands of earlier releases show this end as a loss too.
            place.end = End::Expired;
            place.ended_by =
                Some(EndedBy { reason: cause.name().to_owned(), ..EndedBy::default() });
        }
        (place, self.exit_code)
    }

    /// Much cheaper than [`Row::decode`].
    pub fn times(&self) -> Times<'a> {
        encoding::decode_start(self.place).expect("a row was encoded or checked")
    }
}

/// The row must have a head.
pub(super) fn set_exit_code(row: &mut [u8], code: u8) {
    row[NOTES_AT] |= HAS_CODE;
    row[CODE_AT] = code;
}

/// The row must have a head.
pub(super) fn set_given_up(row: &mut [u8], cause: GiveUpCause) {
    row[NOTES_AT] |= (cause as u8) << 1;
}

/// The row must have a class.
pub(super) fn set_class(row: &mut [u8], class: Class) {
    row[CLASS_AT] = class as u8;
}
