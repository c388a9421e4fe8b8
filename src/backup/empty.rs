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
use holdfast_base::types::Incarnation;
use holdfast_sled_store::Batch;
use holdfast_state_machine::{ClusterVersion, Command, CommandEntry, Machine, Origin, Position};

/// Writes the snapshot to the new file `path`.
///
/// # Errors
///
/// If a disk operation fails.
pub fn write(path: &Path) -> io::Result<()> {
    let mut machine = Machine::new();
    // The first gives the cluster the defaults of a new one. Without the second, it would skip no revisions.
    let commands = [
        machine.first_command(Incarnation(1), true),
        Command::RaiseVersion(ClusterVersion::SUPPORTED),
    ];
    let applied_index = commands.len() as u64;
    for (index, command) in (1..).zip(commands) {
        let entry =
            CommandEntry { at: machine.now(), origin: Origin::default(), command, principal: None };
        let applied = machine.apply(Position { term: 1, index }, &entry, &mut Batch::default());
        applied.expect("a new machine applies these commands");
    }
    let header = Header {
        release: String::new(),
        cluster_id: String::new(),
        revision: machine.store().revision(),
        applied_index,
        term: 1,
        members: Vec::new(),
    };
    write_in_etcd_format(machine.image(), header, &mut File::create_new(path)?)
}
