//! The directory of a member's state, and how a new state replaces the current one.
//!
//! ```text
//! state/CURRENT      the name of the directory in use, e.g. "state-3", and its CRC-32
//! state/state-3/     the engine's files
//! state/state-0/     while it exists, the state must match its seal (`sealed.rs`)
//! ```
//!
//! Releases before 0.7.0 do not keep the seal up to date. They take `state-0` for an unfinished state, and remove it before
//! they change anything. So after a rollback the state is sealed anew, instead of being refused.
//!
//! A state received from another member is written to a new directory and made durable there. Then `CURRENT` is
//! replaced by a rename, and only then the old directory is removed. A crash at any point leaves either the old
//! state or the new one.
//!
//! A state in the files of another engine format, or with mostly empty pages, is copied in the same way when it is opened.
//! For all formats but the first, `CURRENT` also contains the format and the release that wrote the state, as in "state-4
//! engine-2 release-0.3.0".

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::migration::{self, SLED_ALPHA_124};
use super::sealed::Sealed;
use super::sled::add_context_unless_damaged;
use super::sled_files::truncate_leaves;
use super::{Engine, Memory, Packed, Sled};
use crate::metrics::return_unused_memory;
use crate::mutant;
use crate::types::Release;
use crate::vfs::{OsVfs, REPLACE_MEMBER, RESTORE_DIRECTORY, Vfs, create_dir_durably, replace_file};

pub const CURRENT: &str = "CURRENT";
const PREFIX: &str = "state-";
const SEALED: &str = "state-0";
/// Some tools that copy a directory would omit it if it were empty.
const SEALED_NOTE: &[u8] =
    b"While this folder exists, the member checks its state: see docs/recovery.md#damaged-state\n";
const FORMAT_PREFIX: &str = "engine-";
const RELEASE_PREFIX: &str = "release-";

/// Opens an engine in a directory that no other code touches.
pub trait Engines: Send + Sync {
    /// Opens the engine in `dir`, which must exist. The engine is empty if nothing was flushed there.
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>>;

    /// The format number of the engine's files. Increase it with every change that makes files unreadable for
    /// an earlier release, or files of an earlier release unreadable for this one.
    fn format(&self) -> u32 {
        SLED_ALPHA_124
    }
}

/// [`Sled`] on the real file system.
#[derive(Debug, Clone, Copy)]
struct SledEngines {
    cache_bytes: usize,
}

impl Engines for SledEngines {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(Sled::open(dir, self.cache_bytes)?))
    }
}

/// An engine whose file format differs from the released one, to test migrations.
#[derive(Debug, Clone, Copy)]
pub struct NextSledEngines {
    pub cache_bytes: usize,
}

impl Engines for NextSledEngines {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(super::sled::SledWithFanout::<64>::open(dir, self.cache_bytes)?))
    }

    fn format(&self) -> u32 {
        SLED_ALPHA_124 + 1
    }
}

/// The engines of this release, on the real file system.
pub fn engines(cache_bytes: usize) -> Arc<dyn Engines> {
    Arc::new(SledEngines { cache_bytes })
}

/// [`Memory`] over simulated files.
#[derive(Debug, Clone)]
pub struct MemoryEngines(pub Arc<dyn Vfs>);

impl Engines for MemoryEngines {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(Memory::open_in(self.0.clone(), dir)?))
    }
}

/// Opens the current state and stages the next one. Its engines pack the history into blocks ([`Packed`]), and
/// keep a seal ([`Sealed`]).
pub struct StateDir {
    /// The parent of all state directories.
    root: PathBuf,
    vfs: Arc<dyn Vfs>,
    engines: Arc<dyn Engines>,
}

/// The content of `CURRENT`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Manifest {
    name: String,
    /// The format of the engine's files.
    format: u32,
    /// The release that wrote the state. Empty for the first format, which every release reads.
    release: String,
}

/// A state under construction. Dropping it before its activation removes its directory.
pub struct StagedState {
    /// `None` once the state was activated or dropped.
    engine: Option<Box<dyn Engine>>,
    name: String,
    path: PathBuf,
    vfs: Arc<dyn Vfs>,
    /// The estimated memory size of the staged data. The code that fills the engine updates it.
    pub data_bytes: u64,
}

impl StagedState {
    pub fn engine(&mut self) -> &mut dyn Engine {
        self.engine.as_deref_mut().expect("taken only by what consumes the staged state")
    }
}

impl Drop for StagedState {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.take() {
            drop(engine);
            // After an error, such as a full disk, sled's files stay open. So removing them would free no space.
            let _ = truncate_leaves(self.vfs.as_ref(), &self.path);
            // A directory that cannot be removed now is removed at the next start.
            let _ = self.vfs.remove_dir_all(&self.path);
        }
    }
}

impl StateDir {
    /// Whether the disk is simulated, so that its calls return at once.
    pub fn is_simulated(&self) -> bool {
        self.vfs.simulated_time().is_some()
    }

    /// Keeps states under `root` on the file system `vfs`, in engines opened by `engines`.
    pub fn new(root: PathBuf, vfs: Arc<dyn Vfs>, engines: Arc<dyn Engines>) -> StateDir {
        StateDir { root, vfs, engines }
    }

    /// Keeps states under `root` on the real file system.
    pub fn on_disk(root: PathBuf, cache_bytes: usize) -> StateDir {
        StateDir::new(root, Arc::new(OsVfs), engines(cache_bytes))
    }

    /// Opens the engine with the current state, which is empty on a first start. Removes states that were left
    /// unfinished by a crash. First copies a state that is in another engine's files or has mostly empty pages, which
    /// temporarily needs the same disk space again.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read or created. `InvalidData` if `CURRENT` is damaged, is missing although a
    /// state exists, refers to a missing state, or refers to one that only a later release reads. Nothing is
    /// changed in these cases. If a migration fails, the old state stays unchanged.
    pub fn open(&self) -> io::Result<Box<dyn Engine>> {
        create_dir_durably(self.vfs.as_ref(), &self.root)?;
        let current = match self.current()? {
            Some(state) => state,
            None => {
                self.check_nothing_lost()?;
                let first = format!("{PREFIX}1");
                self.vfs.create_dir_all(&self.root.join(&first))?;
                self.vfs.sync_dir(&self.root)?;
                self.set_current(&first)?
            }
        };
        let path = self.root.join(&current.name);
        if !self.vfs.exists(&path)? {
            return Err(self.missing_state_error(&current.name));
        }
        // The directory entries may not be durable yet, and the following steps rely on them.
        self.vfs.sync_dir(&self.root)?;
        self.remove(|name| name != current.name)?;
        let copy = match current.format == self.engines.format() {
            true => self.copy_if_worthwhile(&current)?,
            false => Some(self.copy(&current)?),
        };
        let engine = match copy {
            Some(copy) => {
                let engine = self.activate(copy)?;
                self.sweep()?;
                engine
            }
            None => self.engines.open(&path)?,
        };
        if self.is_sealed()? {
            return Ok(packed(Sealed::open(engine, &self.root)));
        }
        let mut engine = Sealed::adopt(engine, &self.root)?;
        engine.flush()?;
        self.vfs.create_dir_all(&self.root.join(SEALED))?;
        replace_file(self.vfs.as_ref(), &self.root.join(SEALED).join("README"), SEALED_NOTE)?;
        self.vfs.sync_dir(&self.root)?;
        Ok(packed(engine))
    }

    fn is_sealed(&self) -> io::Result<bool> {
        self.vfs.exists(&self.root.join(SEALED))
    }

    /// Copies `state` if that frees it of many empty pages. It is usable without that, so only its damage is an error.
    fn copy_if_worthwhile(&self, state: &Manifest) -> io::Result<Option<StagedState>> {
        let dir = self.root.join(&state.name);
        let is_worthwhile = migration::reads(state.format)
            && migration::is_worth_copying(self.vfs.as_ref(), &dir)
                .map_err(|error| add_context_unless_damaged(&dir, error))?;
        match is_worthwhile.then(|| self.copy(state)).transpose() {
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "the state has many empty pages, and cannot be rewritten; the next start tries again");
                Ok(None)
            }
            copied => copied,
        }
    }

    /// Copies the state `old` into new files of the current format.
    fn copy(&self, old: &Manifest) -> io::Result<StagedState> {
        let (dir, format) = (self.root.join(&old.name), self.engines.format());
        let path = dir.display();
        tracing::info!(%path, from = old.format, to = format, "copying the state into new files, without its empty pages");
        let mut staged = self.stage_unpacked()?;
        migration::copy(self.vfs.as_ref(), &dir, staged.engine())?;
        return_unused_memory();
        tracing::info!("copied the state");
        Ok(staged)
    }

    /// Copies the current state of a member that has started before into `scratch`, which must not exist, and
    /// opens the copy. The state itself stays unchanged.
    ///
    /// # Errors
    ///
    /// As [`StateDir::check_present`], and if the copy cannot be written or read.
    pub fn open_copy(&self, scratch: &Path) -> io::Result<Box<dyn Engine>> {
        let state = self.require_current()?;
        let path = self.root.join(&state.name);
        let engine = if state.format == self.engines.format() {
            copy_dir(&path, scratch)?;
            self.engines.open(scratch)?
        } else {
            fs::create_dir(scratch)?;
            let mut engine = self.engines.open(scratch)?;
            migration::copy(self.vfs.as_ref(), &path, engine.as_mut())?;
            engine
        };
        match self.is_sealed()? {
            true => Ok(packed(Sealed::open(engine, &self.root))),
            false => Ok(Box::new(Packed::new(engine))),
        }
    }

    /// Checks the state of a member that has started before and must therefore have one.
    ///
    /// # Errors
    ///
    /// As [`StateDir::open`], and if `CURRENT` does not exist.
    pub fn check_present(&self) -> io::Result<()> {
        self.require_current().map(drop)
    }

    fn require_current(&self) -> io::Result<Manifest> {
        let Some(state) = self.current()? else {
            return Err(self
                .missing_current_error("this member has a raft log, so it must have had a state"));
        };
        match self.vfs.exists(&self.root.join(&state.name))? {
            true => Ok(state),
            false => Err(self.missing_state_error(&state.name)),
        }
    }

    /// `CURRENT` may be missing only until the first start has finished. Until then only an empty first
    /// directory can exist.
    fn check_nothing_lost(&self) -> io::Result<()> {
        for name in self.directories()? {
            let dir = self.root.join(&name);
            if sequence_number(&name) != Some(1) || !self.vfs.list(&dir)?.is_empty() {
                return Err(
                    self.missing_current_error(&format!("{name} beside it contains a state"))
                );
            }
        }
        Ok(())
    }

    /// Creates an empty engine in a new directory.
    pub fn stage(&self) -> io::Result<StagedState> {
        let mut staged = self.stage_unpacked()?;
        let engine = staged.engine.take().expect("it is new");
        staged.engine = Some(packed(Sealed::adopt(engine, &self.root)?));
        Ok(staged)
    }

    /// As [`StateDir::stage`], but without packing and sealing: the pairs are copied as another engine stores them.
    fn stage_unpacked(&self) -> io::Result<StagedState> {
        let names = self.directories()?;
        let highest = names.iter().filter_map(|name| sequence_number(name)).max().unwrap_or(0);
        let name = format!("{PREFIX}{}", highest + 1);
        let path = self.root.join(&name);
        self.vfs.create_dir_all(&path)?;
        let engine = self.engines.open(&path)?;
        Ok(StagedState { engine: Some(engine), name, path, vfs: self.vfs.clone(), data_bytes: 0 })
    }

    /// Makes the staged state, which its engine must have flushed, the current one. [`StateDir::sweep`] removes the
    /// old directory once its engine is closed.
    pub fn activate(&self, mut staged: StagedState) -> io::Result<Box<dyn Engine>> {
        if !self.vfs.exists(&staged.path)? {
            let text = format!("{} is missing", staged.path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        self.sync_state_names()?;
        if mutant::is("named-state-removed") {
            self.set_current(&staged.name)?;
        }
        // From here on the directory must stay, because `CURRENT` may refer to it even after an error.
        let engine = staged.engine.take().expect("taken only by what consumes the staged state");
        self.set_current(&staged.name)?;
        Ok(engine)
    }

    /// Makes the names of the states' directories durable, so that `CURRENT` may refer to one.
    fn sync_state_names(&self) -> io::Result<()> {
        if mutant::is("state-directory-unsynced") {
            return Ok(());
        }
        self.vfs.sync_dir(&self.root)
    }

    /// Removes the states older than the current one. Newer ones may be under construction.
    pub fn sweep(&self) -> io::Result<()> {
        let current = self.current()?.and_then(|state| sequence_number(&state.name));
        self.remove(|name| sequence_number(name) < current)
    }

    /// Reads `CURRENT`. Returns `None` if it does not exist.
    fn current(&self) -> io::Result<Option<Manifest>> {
        let bytes = match self.vfs.read(&self.root.join(CURRENT)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let text = String::from_utf8_lossy(&bytes);
        let Some(state) = Manifest::from_text(&text) else {
            return Err(self.damaged("it does not contain a valid state name and checksum"));
        };
        if state.format != self.engines.format() && !migration::reads(state.format) {
            let text = format!(
                "{}: the state is in engine format {}, which this release does not read; start \
                 release {} or a later one",
                self.root.join(&state.name).display(),
                state.format,
                state.release
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(Some(state))
    }

    /// Makes `name`, written in the current format, the current state.
    fn set_current(&self, name: &str) -> io::Result<Manifest> {
        let format = self.engines.format();
        let release = match format {
            SLED_ALPHA_124 => String::new(),
            _ => Release::CURRENT.to_string(),
        };
        let state = Manifest { name: name.to_owned(), format, release };
        let text = state.to_text();
        replace_file(self.vfs.as_ref(), &self.root.join(CURRENT), text.as_bytes())?;
        Ok(state)
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let names = self.vfs.list(&self.root)?;
        Ok(names
            .into_iter()
            .filter(|name| sequence_number(name).is_some() && name != SEALED)
            .collect())
    }

    fn remove(&self, unwanted: impl Fn(&str) -> bool) -> io::Result<()> {
        for name in self.directories()?.iter().filter(|name| unwanted(name)) {
            self.vfs.remove_dir_all(&self.root.join(name))?;
        }
        Ok(())
    }

    fn missing_current_error(&self, why: &str) -> io::Error {
        let file = self.root.join(CURRENT);
        let text = format!(
            "{}: missing, but {why}: {RESTORE_DIRECTORY}; or else {REPLACE_MEMBER}",
            file.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn missing_state_error(&self, name: &str) -> io::Error {
        self.damaged(&format!("it refers to {name}, which does not exist"))
    }

    fn damaged(&self, what: &str) -> io::Error {
        let file = self.root.join(CURRENT);
        let text = format!("{}: damaged at offset 0: {what}; {REPLACE_MEMBER}", file.display());
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

fn packed(engine: Sealed) -> Box<dyn Engine> {
    Box::new(Packed::new(Box::new(engine)))
}

fn sequence_number(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

impl Manifest {
    /// The content of `CURRENT`.
    fn to_text(&self) -> String {
        let Manifest { name, format, release } = self;
        let record = match *format {
            SLED_ALPHA_124 => name.clone(),
            _ => format!("{name} {FORMAT_PREFIX}{format} {RELEASE_PREFIX}{release}"),
        };
        format!("{record} {:08x}\n", crc32fast::hash(record.as_bytes()))
    }

    fn from_text(text: &str) -> Option<Manifest> {
        let (record, _checksum) = text.rsplit_once(' ')?;
        let words: Vec<&str> = record.split(' ').collect();
        let (name, format, release) = match words[..] {
            [name] => (name, SLED_ALPHA_124, ""),
            [name, format, release] => {
                let format = format.strip_prefix(FORMAT_PREFIX)?.parse().ok()?;
                (name, format, release.strip_prefix(RELEASE_PREFIX)?)
            }
            _ => return None,
        };
        sequence_number(name)?;
        let state = Manifest { name: name.to_owned(), format, release: release.to_owned() };
        (state.to_text() == text).then_some(state)
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &copy)?;
        } else {
            // `fs::copy` would keep the mode, and the engine could not open the copy of a write-protected file.
            io::copy(&mut fs::File::open(entry.path())?, &mut fs::File::create_new(copy)?)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
