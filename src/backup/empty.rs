//! The snapshot of a new cluster without data.
//!
//! A cluster that starts by itself gives out tokens from 2 on. One that is restored from this file continues above the
//! tokens of all earlier clusters, as after any restore.
//!
//! Each member makes the file for itself, and the id of the new cluster follows from its bytes. So they depend on no
//! clock and no random number.

use std::fs::File;
use std::io;
use std::path::Path;

use super::format::Header;
use super::offline::write_in_etcd_format;
use holdfast_sled_store::Batch;
use holdfast_state_machine::{CommandEntry, Machine, Origin, Position};

/// Writes the snapshot to the new file `path`.
///
/// # Errors
///
/// If a disk operation fails.
pub fn write(path: &Path) -> io::Result<()> {
    let mut machine = Machine::new();
    // It gives the cluster the defaults of a new one.
    let (_, command) = machine.first_command(0, 0, true);
    let entry =
        CommandEntry { at: machine.now(), origin: Origin::default(), command, principal: None };
    let applied = machine.apply(Position { term: 1, index: 1 }, &entry, &mut Batch::default());
    applied.expect("a new machine applies its first command");
    let revision = machine.store().revision();
    let header = Header { revision, applied_index: 1, term: 1, ..Header::default() };
    write_in_etcd_format(machine.image(), header, &mut File::create_new(path)?)
}
