//! The small files without which a member does not start: `member.json`, `CURRENT`, and the ids of a separate log.
//!
//! Their content is in memory, so they are compared with that, and written again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_base::vfs::{Vfs, replace_file};
use holdfast_sled_store::StateDir;

/// All calls block.
pub(crate) struct IdentityFiles {
    pub vfs: Arc<dyn Vfs>,
    /// The files that never change while the member runs, with their contents.
    pub fixed: Vec<(PathBuf, Vec<u8>)>,
    pub home: Arc<StateDir>,
}

impl IdentityFiles {
    /// Fails with `InvalidData` if a file is missing or has changed.
    pub(super) fn check(&self) -> io::Result<()> {
        self.each(|path, content| self.compare(path, content))
    }

    /// Replaces each file that cannot be confirmed.
    pub(super) fn repair(&self) -> io::Result<()> {
        self.each(|path, content| {
            self.compare(path, content).or_else(|_| replace_file(self.vfs.as_ref(), path, content))
        })
    }

    fn each(&self, visit: impl Fn(&Path, &[u8]) -> io::Result<()>) -> io::Result<()> {
        self.fixed.iter().try_for_each(|(path, content)| visit(path, content))?;
        self.home.with_current(visit)
    }

    fn compare(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let what = match self.vfs.uncached().unwrap_or(self.vfs.as_ref()).read(path) {
            Ok(found) if found == content => return Ok(()),
            Ok(_) => "its content has changed",
            Err(error) if error.kind() == io::ErrorKind::NotFound => "it is missing",
            Err(error) => return Err(error),
        };
        Err(io::Error::new(io::ErrorKind::InvalidData, format!("{}: {what}", path.display())))
    }
}
