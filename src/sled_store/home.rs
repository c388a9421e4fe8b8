//! The directory of a member's state, and how a new state replaces the current one.
//!
//! ```text
//! state/CURRENT      the directory in use, its format, and the release that wrote it, with their CRC-32:
//!                    "state-3 engine-2 release-0.9.0 0badcafe"; for format 1 only "state-3 0badcafe"
//! state/state-3/     the engine's files
//! state/state-0/     while it exists, the state must match its seal (`sealed.rs`)
//! ```
//!
//! Releases before 0.7.0 remove `state-0`, and so may an operator who accepts a state as it is. It is then sealed anew.
//!
//! A new state is written to a new directory, made durable there, and read back. Then `CURRENT` is replaced by a rename,
//! and only then the old directory is removed. A crash at any point leaves either the old state or the new one. That
//! holds for a state from another member, one from this member's memory, and one converted from format 1.

use std::convert::Infallible;
use std::fmt::Display;
use std::fs;
use std::io;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::migration::FormerState;
use super::sealed::Sealed;
use super::sled::add_context_unless_damaged;
use super::sled_files::{damaged, truncate_leaves};
use super::{Engine, Memory, Packed, Sled};
use holdfast_base::metrics::return_unused_memory;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::Release;
use holdfast_base::vfs::{
    OsVfs, REPLACE_MEMBER, RESTORE_DIRECTORY, Vfs, create_dir_durably, replace_file, without_advice,
};

/// The format of the engine's files: sled 1.0.0-alpha.124, with the pairs of `pieces.rs`.
const FORMAT: u32 = 2;
/// The format that [`FormerState`] converts.
const FIRST_FORMAT: u32 = 1;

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
    /// No number is used twice, because a thread of a failed engine may still write into its directory.
    last_staged: AtomicU64,
    /// The states that [`StateDir::sweep`] removes. Any other may be under construction.
    replaced: Mutex<Vec<String>>,
    /// What `CURRENT` should contain, if this process has loaded or written it. Locked while the file is replaced.
    manifest: Mutex<Option<Manifest>>,
}

/// An engine, and what was loaded from it.
type Loaded<T> = (Box<dyn Engine>, T);

/// The content of `CURRENT`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Manifest {
    name: String,
    /// The format of the engine's files.
    format: u32,
    /// The release that wrote the state. Empty for the first format.
    release: String,
}

/// A state under construction. Dropping it before its activation removes its directory.
pub struct StagedState {
    /// Must be closed before the directory is removed.
    engine: Box<dyn Engine>,
    directory: StagedDir,
    /// The estimated memory size of the staged data. The code that fills the engine updates it.
    pub data_bytes: u64,
}

impl StagedState {
    pub fn engine(&mut self) -> &mut dyn Engine {
        self.engine.as_mut()
    }

    fn verify(&self) -> io::Result<()> {
        if mutant::is("new-state-unread") {
            return Ok(());
        }
        self.read_back(|engine| engine.verify())
    }

    /// Runs `read` with the engine. Its error is one of this state, and says nothing about the current one.
    pub fn read_back<T, E: Display>(
        &self,
        read: impl FnOnce(&dyn Engine) -> Result<T, E>,
    ) -> io::Result<T> {
        read(self.engine.as_ref()).map_err(|error| {
            let (path, error) = (self.directory.path.display(), error.to_string());
            let cause = without_advice(&error);
            let text = format!(
                "the new state in {path} cannot be read back, and replaces nothing ({cause}); start this member again"
            );
            io::Error::new(io::ErrorKind::InvalidData, text)
        })
    }
}

struct StagedDir {
    name: String,
    path: PathBuf,
    vfs: Arc<dyn Vfs>,
    is_kept: bool,
}

impl Drop for StagedDir {
    fn drop(&mut self) {
        if !self.is_kept {
            // A directory that cannot be removed now is removed at the next start.
            let _ = remove_state(self.vfs.as_ref(), &self.path);
        }
    }
}

fn remove_state(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    // After an error, such as a full disk, sled's files stay open. So only removing them would free no space.
    let _ = truncate_leaves(vfs, dir);
    vfs.remove_dir_all(dir)
}

impl StateDir {
    /// Whether the disk is simulated, so that its calls return at once.
    pub fn is_simulated(&self) -> bool {
        self.vfs.simulated_time().is_some()
    }

    /// Keeps states under `root` on the file system `vfs`, in engines opened by `engines`.
    pub fn new(root: PathBuf, vfs: Arc<dyn Vfs>, engines: Arc<dyn Engines>) -> StateDir {
        let (last_staged, replaced, manifest) = Default::default();
        StateDir { root, vfs, engines, last_staged, replaced, manifest }
    }

    /// Keeps states under `root` on the real file system.
    pub fn on_disk(root: PathBuf, cache_bytes: usize) -> StateDir {
        StateDir::new(root, Arc::new(OsVfs), engines(cache_bytes))
    }

    /// Whether [`StateDir::load`] would convert the state, after which its release cannot open it. That also reports any error.
    pub fn needs_conversion(&self) -> bool {
        matches!(self.current(), Ok(Some(current)) if current.format == FIRST_FORMAT)
    }

    /// As [`StateDir::load`], for a caller that reads the engine later.
    pub fn open(&self) -> io::Result<Box<dyn Engine>> {
        let Ok((engine, ())) = self.load(|_| Ok::<_, Infallible>(()))?;
        Ok(engine)
    }

    /// Opens the engine with the current state, which is empty on a first start, and runs `load` with it. Removes states
    /// that were left unfinished by a crash. A state of format 1 is converted, which needs the disk space for both. It is
    /// replaced only if `load` succeeds with the new one.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read or created. `InvalidData` if `CURRENT` is damaged, is missing although a
    /// state exists, refers to a missing state, or refers to one that only a later release reads. Nothing is
    /// changed in these cases. If a conversion fails, the old state stays unchanged.
    pub fn load<T, E>(
        &self,
        load: impl FnOnce(&dyn Engine) -> Result<T, E>,
    ) -> io::Result<Result<Loaded<T>, E>> {
        let current = self.clean_up()?;
        let path = self.root.join(&current.name);
        if current.format == FORMAT {
            let engine = self.seal(self.engines.open(&path)?)?;
            return Ok(load(engine.as_ref()).map(|loaded| (engine, loaded)));
        }
        let mut staged = self.convert(&path)?;
        // So that `load` fails only for what the old state has too.
        staged.verify()?;
        let loaded = match load(staged.engine()) {
            Ok(loaded) => loaded,
            Err(error) => return Ok(Err(error)),
        };
        let engine = self.activate(staged)?;
        self.sweep()?;
        self.mark_sealed()?;
        tracing::info!("converted the state");
        Ok(Ok((engine, loaded)))
    }

    /// Returns the current state, after creating the first one, or removing all others.
    fn clean_up(&self) -> io::Result<Manifest> {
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
        if !self.vfs.exists(&self.root.join(&current.name))? {
            return Err(self.missing_state_error(&current.name));
        }
        // The directory entries may not be durable yet, and the following steps rely on them.
        self.vfs.sync_dir(&self.root)?;
        for name in self.directories()?.iter().filter(|name| **name != current.name) {
            self.vfs.remove_dir_all(&self.root.join(name))?;
        }
        *locked(&self.manifest) = Some(current.clone());
        Ok(current)
    }

    /// Adds the layers above `engine`, which has the current state.
    fn seal(&self, engine: Box<dyn Engine>) -> io::Result<Box<dyn Engine>> {
        if self.is_sealed()? {
            return Ok(packed(Sealed::open(engine, &self.root)));
        }
        let mut engine = Sealed::adopt(engine, &self.root)?;
        engine.flush()?;
        self.mark_sealed()?;
        Ok(packed(engine))
    }

    fn is_sealed(&self) -> io::Result<bool> {
        self.vfs.exists(&self.root.join(SEALED))
    }

    fn mark_sealed(&self) -> io::Result<()> {
        self.vfs.create_dir_all(&self.root.join(SEALED))?;
        replace_file(self.vfs.as_ref(), &self.root.join(SEALED).join("README"), SEALED_NOTE)?;
        self.vfs.sync_dir(&self.root)
    }

    /// Copies the state of format 1 in `dir` into new files.
    fn convert(&self, dir: &Path) -> io::Result<StagedState> {
        tracing::info!(path = %dir.display(), "converting the state to engine format {FORMAT}");
        let former = self.read_former(dir)?;
        let staged = self.stage_with(|mut engine, path| {
            former.copy(engine.as_mut())?;
            Ok(Sealed::open(engine, path))
        });
        return_unused_memory();
        staged.map_err(|error| {
            let text = format!(
                "{} must be converted for this release, which needs disk space for a second copy of the state, and \
                 is unchanged: {error}",
                dir.display()
            );
            io::Error::new(error.kind(), text)
        })
    }

    fn read_former(&self, dir: &Path) -> io::Result<FormerState<'_>> {
        FormerState::read(self.vfs.as_ref(), dir, self.is_sealed()?)
            .map_err(|error| add_context_unless_damaged(dir, error))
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
        let engine = if state.format == FORMAT {
            copy_dir(&path, scratch)?;
            self.engines.open(scratch)?
        } else {
            fs::create_dir(scratch)?;
            let mut engine = self.engines.open(scratch)?;
            self.read_former(&path)?.copy(engine.as_mut())?;
            engine
        };
        match self.is_sealed()? {
            true => Ok(packed(Sealed::open(engine, &self.root))),
            false => Ok(packed(Sealed::adopt(engine, &self.root)?)),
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
                    self.missing_current_error(&format!("{name} next to it contains a state"))
                );
            }
        }
        Ok(())
    }

    /// Creates an empty engine in a new directory.
    pub fn stage(&self) -> io::Result<StagedState> {
        self.stage_with(Sealed::adopt)
    }

    /// As [`StateDir::stage`]. `seal` gets the engine before its pairs are packed, and its directory.
    fn stage_with(
        &self,
        seal: impl FnOnce(Box<dyn Engine>, &Path) -> io::Result<Sealed>,
    ) -> io::Result<StagedState> {
        let names = self.directories()?;
        let highest = names.iter().filter_map(|name| sequence_number(name)).max().unwrap_or(0);
        self.last_staged.fetch_max(highest, Ordering::Relaxed);
        let name = format!("{PREFIX}{}", self.last_staged.fetch_add(1, Ordering::Relaxed) + 1);
        let path = self.root.join(&name);
        self.vfs.create_dir_all(&path)?;
        let directory = StagedDir { name, path, vfs: self.vfs.clone(), is_kept: false };
        let engine = packed(seal(self.engines.open(&directory.path)?, &directory.path)?);
        Ok(StagedState { engine, directory, data_bytes: 0 })
    }

    /// Reads the staged state back, unless it was just loaded, and makes it the current one. Its engine must have flushed it.
    /// [`StateDir::sweep`] removes the old directory once its engine is closed.
    pub fn activate(&self, mut staged: StagedState) -> io::Result<Box<dyn Engine>> {
        if !self.vfs.exists(&staged.directory.path)? {
            let text = format!("{} is missing", staged.directory.path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        staged.verify()?;
        let directory = &mut staged.directory;
        self.sync_state_names()?;
        // The file may have been damaged together with the state.
        let known = locked(&self.manifest).clone();
        let former = known.map_or_else(|| self.current(), |known| Ok(Some(known)))?;
        if mutant::is("named-state-removed") {
            self.set_current(&directory.name)?;
        }
        // From here on the directory must stay, because `CURRENT` may refer to it even after an error.
        directory.is_kept = true;
        self.set_current(&directory.name)?;
        locked(&self.replaced).extend(former.map(|state| state.name));
        Ok(staged.engine)
    }

    /// Makes the names of the states' directories durable, so that `CURRENT` may refer to one.
    fn sync_state_names(&self) -> io::Result<()> {
        if mutant::is("state-directory-unsynced") {
            return Ok(());
        }
        self.vfs.sync_dir(&self.root)
    }

    /// Removes the states that were current before.
    pub fn sweep(&self) -> io::Result<()> {
        let replaced = mem::take(&mut *locked(&self.replaced));
        replaced.iter().try_for_each(|name| remove_state(self.vfs.as_ref(), &self.root.join(name)))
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
        if ![FIRST_FORMAT, FORMAT].contains(&state.format) {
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
        let release = Release::CURRENT.to_string();
        let state = Manifest { name: name.to_owned(), format: FORMAT, release };
        let text = state.to_text();
        let mut known = locked(&self.manifest);
        // After an error, the file may have either content.
        *known = None;
        replace_file(self.vfs.as_ref(), &self.root.join(CURRENT), text.as_bytes())?;
        Ok(known.insert(state).clone())
    }

    /// Calls `visit` with the path of `CURRENT` and the content that it should have, if that is known. No state is activated
    /// meanwhile.
    pub fn with_current(
        &self,
        visit: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let known = locked(&self.manifest);
        known.as_ref().map_or(Ok(()), |it| visit(&self.root.join(CURRENT), it.to_text().as_bytes()))
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let names = self.vfs.list(&self.root)?;
        Ok(names
            .into_iter()
            .filter(|name| sequence_number(name).is_some() && name != SEALED)
            .collect())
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
        damaged(&self.root.join(CURRENT), 0, what)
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
            FIRST_FORMAT => name.clone(),
            _ => format!("{name} {FORMAT_PREFIX}{format} {RELEASE_PREFIX}{release}"),
        };
        format!("{record} {:08x}\n", crc32fast::hash(record.as_bytes()))
    }

    fn from_text(text: &str) -> Option<Manifest> {
        let (record, _checksum) = text.rsplit_once(' ')?;
        let words: Vec<&str> = record.split(' ').collect();
        let (name, format, release) = match words[..] {
            [name] => (name, FIRST_FORMAT, ""),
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
pub(super) mod tests;
