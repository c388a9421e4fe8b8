//! A simulated disk that loses unsynced data.
//!
//! It stores two states: what the running process sees, and what a power cut would leave.
//! [`MemVfs::after_power_cut`] returns the second state as a new disk, and every later call on the old disk
//! fails, as for a process that has ended.
//!
//! The difference between the two states are unsynced writes and unsynced changes of names. The test decides
//! with a [`Survival`] what happens to them: none survive, all do, or a random selection, in which writes are
//! torn into sectors and names change in any order, because nothing orders them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Lock, Vfs, VfsFile};

/// Disks usually write a sector completely or not at all. The simulated disk sometimes tears even a sector.
const SECTOR_BYTES: usize = 512;

/// Which unsynced changes survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survival {
    Nothing,
    Everything,
    /// A selection that depends on this seed.
    Some(u64),
}

/// An operation that changes the disk or makes changes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    Write,
    Sync,
    /// `allocate` and `set_len`.
    Resize,
    /// Creating, renaming or removing a file or directory.
    Name,
    SyncDir,
}

/// A simulated disk. Clones share the same disk.
#[derive(Debug, Clone, Default)]
pub struct MemVfs {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Debug, Default, Clone)]
struct Disk {
    files: BTreeMap<FileId, Content>,
    next_file: FileId,
    handles: Vec<(FileId, Weak<MemFile>)>,
    names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    /// Changes of names since the last sync of their directory, oldest first.
    unsynced_names: Vec<NameChange>,
    power: Power,
    faults: Vec<Fault>,
    capacity_bytes: Option<u64>,
    operations: u64,
    locked: BTreeSet<PathBuf>,
    latency: Option<Latency>,
    bytes_per_second: Option<u64>,
}

/// The simulated duration of batches.
#[derive(Debug, Clone)]
struct Latency {
    /// Shared with the disk after a power cut, which continues the sequence.
    rng: Arc<Mutex<StdRng>>,
    longest: Duration,
    added: Duration,
}

type FileId = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Node {
    Dir,
    File(FileId),
}

#[derive(Debug, Default, Clone)]
struct Content {
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<ContentChange>,
}

#[derive(Debug, Clone)]
enum ContentChange {
    Write { offset: usize, bytes: Vec<u8> },
    Resize(usize),
}

#[derive(Debug, Clone)]
enum NameChange {
    Add(PathBuf, Node),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

#[derive(Debug, Default, Clone, Copy)]
enum Power {
    #[default]
    On,
    /// The power fails after this many more operations.
    OffAfter(u64),
    Off,
}

#[derive(Debug, Clone)]
struct Fault {
    operation: Operation,
    after: u64,
    kind: io::ErrorKind,
}

impl MemVfs {
    /// Cuts the power, and returns the disk as it is afterwards. All later calls on this disk fail.
    pub fn after_power_cut(&self, survival: Survival) -> MemVfs {
        let mut disk = self.disk();
        disk.power = Power::Off;
        let mut rng = match survival {
            Survival::Some(seed) => Some(StdRng::seed_from_u64(seed)),
            _ => None,
        };
        let survives = |rng: &mut Option<StdRng>| match survival {
            Survival::Nothing => false,
            Survival::Everything => true,
            Survival::Some(_) => rng.as_mut().is_some_and(|rng| rng.random()),
        };

        let mut names = disk.durable_names.clone();
        for change in &disk.unsynced_names {
            if survives(&mut rng) {
                change.apply(&mut names);
            }
        }
        // A name is lost together with its directory.
        let reachable = names.keys().filter(|path| is_reachable(&names, path)).cloned();
        let reachable: BTreeSet<PathBuf> = reachable.collect();
        names.retain(|path, _| reachable.contains(path));

        let mut files = BTreeMap::new();
        for node in names.values() {
            let Node::File(id) = node else { continue };
            let content = &disk.files[id];
            let mut left = content.durable.clone();
            for change in &content.unsynced {
                match change {
                    ContentChange::Resize(length) if survives(&mut rng) => left.resize(*length, 0),
                    ContentChange::Resize(_) => {}
                    ContentChange::Write { offset, bytes } => {
                        for (start, piece) in sectors(*offset, bytes) {
                            if !survives(&mut rng) {
                                continue;
                            }
                            let kept = surviving_sector_bytes(rng.as_mut(), piece.len());
                            overwrite(&mut left, start, &piece[..kept]);
                        }
                    }
                }
            }
            files.insert(
                *id,
                Content { visible: left.clone(), durable: left, unsynced: Vec::new() },
            );
        }
        let survivor = Disk {
            files,
            next_file: disk.next_file,
            durable_names: names.clone(),
            names,
            capacity_bytes: disk.capacity_bytes,
            latency: disk.latency.clone(),
            ..Disk::default()
        };
        MemVfs { disk: Arc::new(Mutex::new(survivor)) }
    }

    /// Simulates `kill -9`, and returns the disk for the next process. It has all written data, but a later
    /// power cut can still lose unsynced data. All later calls on this disk fail.
    pub fn after_kill(&self) -> MemVfs {
        let mut disk = self.disk();
        disk.power = Power::Off;
        let mut survivor = disk.clone();
        survivor.power = Power::On;
        survivor.faults.clear();
        survivor.operations = 0;
        survivor.locked.clear();
        survivor.handles.clear();
        MemVfs { disk: Arc::new(Mutex::new(survivor)) }
    }

    /// Cuts the power after this many more operations. The next operation fails without any effect, and so do
    /// all later ones.
    pub fn cut_power_after(&self, operations: u64) {
        self.disk().power = Power::OffAfter(operations);
    }

    /// The number of [`Operation`]s so far.
    pub fn operations(&self) -> u64 {
        self.disk().operations
    }

    /// Makes `operation` fail once with `kind`, after `after` more successful operations of its type.
    ///
    /// A failed sync discards the data that it should have made durable, like Linux: the process still sees the
    /// bytes, but no later sync writes them.
    pub fn fail(&self, operation: Operation, after: u64, kind: io::ErrorKind) {
        self.disk().faults.push(Fault { operation, after, kind });
    }

    /// From now on, writes and allocations fail with `StorageFull` if the total size of the files would exceed
    /// this limit.
    pub fn set_capacity(&self, bytes: u64) {
        self.disk().capacity_bytes = Some(bytes);
    }

    /// From now on, the total size of the files can grow by this much.
    pub fn set_free_bytes(&self, bytes: u64) {
        let mut disk = self.disk();
        disk.capacity_bytes = Some(disk.used_bytes(None) + bytes);
    }

    /// From now on, the disk needs no threads, and each batch of the log takes a random time that depends on
    /// `seed`. It is at most `longest` and usually a tenth of that. Also applies to the disk after a power cut.
    pub fn simulate_time(&self, seed: u64, longest: Duration) {
        let rng = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
        self.disk().latency = Some(Latency { rng, longest, added: Duration::ZERO });
    }

    /// From now on, each sync of the log takes this much longer.
    ///
    /// # Panics
    ///
    /// Without [`MemVfs::simulate_time`].
    pub fn delay_syncs(&self, added: Duration) {
        self.disk().latency.as_mut().expect("time is simulated").added = added;
    }

    /// From now on, the disk writes at most this many bytes per second. With simulated time the limit applies
    /// to the log. Otherwise each sync blocks for the corresponding time.
    pub fn limit_rate(&self, bytes_per_second: Option<u64>) {
        self.disk().bytes_per_second = bytes_per_second;
    }

    /// The total size of the files directly in `dir`.
    pub fn size_of(&self, dir: &Path) -> u64 {
        let disk = self.disk();
        let files = disk.names.iter().filter(|(path, _)| parent(path) == Some(dir));
        let lengths = files.filter_map(|(_, node)| match node {
            Node::File(id) => Some(disk.files[id].visible.len() as u64),
            Node::Dir => None,
        });
        lengths.sum()
    }

    /// Changes the content of a file durably, without the knowledge of the code that uses it.
    ///
    /// # Panics
    ///
    /// If `path` is not a file.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.disk();
        let Some(Node::File(id)) = disk.names.get(path).copied() else {
            panic!("{} is no file", path.display());
        };
        let content = disk.files.get_mut(&id).expect("every name of a file has a content");
        change(&mut content.visible);
        content.durable = content.visible.clone();
        content.unsynced.clear();
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        // A panic with the lock held can only come from an assertion of a test.
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, disk: &mut Disk, id: FileId) -> Arc<dyn VfsFile> {
        let file = Arc::new(MemFile { vfs: self.clone(), id });
        disk.handles.push((id, Arc::downgrade(&file)));
        file
    }
}

impl Disk {
    fn check_power(&self) -> io::Result<()> {
        match self.power {
            Power::Off => Err(io::Error::other("simulated power cut")),
            Power::On | Power::OffAfter(_) => Ok(()),
        }
    }

    /// Counts `operation`. Fails if the power is cut or a fault is due.
    fn begin(&mut self, operation: Operation) -> io::Result<()> {
        if let Power::OffAfter(left) = &mut self.power {
            match left.checked_sub(1) {
                Some(fewer) => *left = fewer,
                None => self.power = Power::Off,
            }
        }
        self.check_power()?;
        self.operations += 1;
        let mut due = None;
        self.faults.retain_mut(|fault| {
            if fault.operation != operation || due.is_some() {
                return true;
            }
            match fault.after.checked_sub(1) {
                Some(fewer) => {
                    fault.after = fewer;
                    true
                }
                None => {
                    due = Some(fault.kind);
                    false
                }
            }
        });
        match due {
            Some(kind) => Err(io::Error::new(kind, format!("simulated fault of {operation:?}"))),
            None => Ok(()),
        }
    }

    /// The total size of all files that have a name, apart from `except`.
    fn used_bytes(&self, except: Option<FileId>) -> u64 {
        let named = self.names.values().filter_map(|node| match node {
            Node::File(id) if Some(*id) != except => Some(self.files[id].visible.len() as u64),
            _ => None,
        });
        named.sum()
    }

    fn check_capacity(&self, id: FileId, new_length: usize) -> io::Result<()> {
        let Some(capacity_bytes) = self.capacity_bytes else { return Ok(()) };
        let grows = new_length > self.files[&id].visible.len();
        if grows && self.used_bytes(Some(id)) + new_length as u64 > capacity_bytes {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "simulated disk is full"));
        }
        Ok(())
    }

    fn content(&mut self, id: FileId) -> &mut Content {
        self.files.get_mut(&id).expect("a handle keeps the content of its file")
    }

    fn check_parent_exists(&self, path: &Path) -> io::Result<()> {
        match parent(path) {
            Some(parent) if self.names.get(parent) != Some(&Node::Dir) => Err(not_found(parent)),
            _ => Ok(()),
        }
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    /// Frees the files that are not open, have no name, and cannot regain one through a power cut.
    fn free_removed_files(&mut self) {
        self.handles.retain(|(_, handle)| handle.strong_count() > 0);
        let mut needed: BTreeSet<FileId> = self.handles.iter().map(|(id, _)| *id).collect();
        let added = self.unsynced_names.iter().filter_map(|change| match change {
            NameChange::Add(_, node) => Some(node),
            NameChange::Remove(_) | NameChange::Rename(..) => None,
        });
        for node in self.names.values().chain(self.durable_names.values()).chain(added) {
            if let Node::File(id) = node {
                needed.insert(*id);
            }
        }
        self.files.retain(|id, _| needed.contains(id));
    }
}

impl Vfs for MemVfs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        let mut missing = Vec::new();
        let mut at = Some(dir);
        while let Some(path) = at {
            match disk.names.get(path) {
                Some(Node::Dir) => break,
                Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => missing.push(path.to_owned()),
            }
            at = parent(path);
        }
        for path in missing.into_iter().rev() {
            disk.begin(Operation::Name)?;
            disk.change_name(NameChange::Add(path, Node::Dir));
        }
        disk.check_power()
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        let mut disk = self.disk();
        disk.begin(Operation::Name)?;
        disk.check_parent_exists(path)?;
        if disk.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let id = disk.next_file;
        disk.next_file += 1;
        disk.files.insert(id, Content::default());
        disk.change_name(NameChange::Add(path.to_owned(), Node::File(id)));
        Ok(self.handle(&mut disk, id))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        let mut disk = self.disk();
        disk.check_power()?;
        match disk.names.get(path).copied() {
            Some(Node::File(id)) => Ok(self.handle(&mut disk, id)),
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(not_found(path)),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        disk.begin(Operation::Name)?;
        disk.check_parent_exists(to)?;
        if !disk.names.contains_key(from) {
            return Err(not_found(from));
        }
        disk.change_name(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        disk.begin(Operation::Name)?;
        match disk.names.get(path) {
            Some(Node::File(_)) => {
                disk.change_name(NameChange::Remove(path.to_owned()));
                Ok(())
            }
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(not_found(path)),
        }
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        if !disk.names.contains_key(dir) {
            return Err(not_found(dir));
        }
        let below: Vec<PathBuf> =
            disk.names.keys().filter(|path| path.starts_with(dir)).cloned().collect();
        for path in below.into_iter().rev() {
            disk.begin(Operation::Name)?;
            disk.change_name(NameChange::Remove(path));
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.disk();
        disk.check_power()?;
        if disk.names.get(dir) != Some(&Node::Dir) {
            return Err(not_found(dir));
        }
        let here = disk.names.keys().filter(|path| parent(path) == Some(dir));
        Ok(here.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let disk = self.disk();
        disk.check_power()?;
        Ok(is_root(path) || disk.names.contains_key(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.disk();
        disk.begin(Operation::SyncDir)?;
        let Disk { unsynced_names, durable_names, .. } = &mut *disk;
        unsynced_names.retain(|change| {
            let here = change.is_in(dir);
            if here {
                change.apply(durable_names);
            }
            !here
        });
        disk.free_removed_files();
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        if !self.exists(path)? {
            self.create(path)?;
        }
        if !self.disk().locked.insert(path.to_owned()) {
            return Ok(None);
        }
        Ok(Some(Box::new(MemLock { vfs: self.clone(), path: path.to_owned() })))
    }

    fn simulated_time(&self) -> Option<Duration> {
        let latency = &mut self.disk().latency;
        let Latency { rng, longest, added } = latency.as_mut()?;
        let mut rng = rng.lock().unwrap_or_else(PoisonError::into_inner);
        let usual = if rng.random_ratio(9, 10) { *longest / 10 } else { *longest };
        Some(*added + usual.mul_f64(rng.random()))
    }

    fn simulated_rate(&self) -> Option<u64> {
        self.disk().bytes_per_second
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let disk = self.disk();
        disk.check_power()?;
        let capacity_bytes = disk.capacity_bytes.unwrap_or(u64::MAX);
        Ok(capacity_bytes.saturating_sub(disk.used_bytes(None)))
    }
}

#[derive(Debug)]
struct MemLock {
    vfs: MemVfs,
    path: PathBuf,
}

impl Lock for MemLock {}

impl Drop for MemLock {
    fn drop(&mut self) {
        self.vfs.disk().locked.remove(&self.path);
    }
}

#[derive(Debug)]
struct MemFile {
    vfs: MemVfs,
    id: FileId,
}

impl MemFile {
    /// How long a sync blocks.
    fn sync_time(&self) -> Duration {
        let mut disk = self.vfs.disk();
        let Some(rate) = disk.bytes_per_second.filter(|_| disk.latency.is_none()) else {
            return Duration::ZERO;
        };
        let unsynced = disk.content(self.id).unsynced.iter().map(|change| match change {
            ContentChange::Write { bytes, .. } => bytes.len(),
            ContentChange::Resize(_) => 0,
        });
        Duration::from_secs_f64(unsynced.sum::<usize>() as f64 / rate as f64)
    }

    fn resize(&self, length: u64, may_shrink: bool) -> io::Result<()> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut disk = self.vfs.disk();
        disk.begin(Operation::Resize)?;
        disk.check_capacity(self.id, length)?;
        let content = disk.content(self.id);
        if may_shrink || length > content.visible.len() {
            content.visible.resize(length, 0);
            content.unsynced.push(ContentChange::Resize(length));
        }
        Ok(())
    }
}

impl VfsFile for MemFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let mut disk = self.vfs.disk();
        disk.begin(Operation::Write)?;
        disk.check_capacity(self.id, offset + bytes.len())?;
        let content = disk.content(self.id);
        overwrite(&mut content.visible, offset, bytes);
        content.unsynced.push(ContentChange::Write { offset, bytes: bytes.to_vec() });
        Ok(())
    }

    fn read_exact_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut disk = self.vfs.disk();
        disk.check_power()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let content = disk.content(self.id);
        let end = offset.checked_add(bytes.len());
        match end.and_then(|end| content.visible.get(offset..end)) {
            Some(found) => {
                bytes.copy_from_slice(found);
                Ok(())
            }
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn len(&self) -> io::Result<u64> {
        let mut disk = self.vfs.disk();
        disk.check_power()?;
        Ok(disk.content(self.id).visible.len() as u64)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.resize(length, true)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.resize(length, false)
    }

    fn sync(&self) -> io::Result<()> {
        std::thread::sleep(self.sync_time());
        let mut disk = self.vfs.disk();
        let result = disk.begin(Operation::Sync);
        if disk.check_power().is_err() {
            return result;
        }
        let content = disk.content(self.id);
        for change in std::mem::take(&mut content.unsynced) {
            match (&result, change) {
                (Err(_), _) => {}
                (Ok(()), ContentChange::Resize(length)) => content.durable.resize(length, 0),
                (Ok(()), ContentChange::Write { offset, bytes }) => {
                    overwrite(&mut content.durable, offset, &bytes);
                }
            }
        }
        result
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, Node>) {
        match self {
            NameChange::Add(path, node) => {
                names.insert(path.clone(), *node);
            }
            NameChange::Remove(path) => {
                names.remove(path);
            }
            NameChange::Rename(from, to) => {
                // Renaming a directory moves everything below it.
                let moved: Vec<PathBuf> =
                    names.keys().filter(|path| path.starts_with(from)).cloned().collect();
                for path in moved {
                    let node = names.remove(&path).expect("collected from the same map");
                    let below = path.strip_prefix(from).expect("filtered by this prefix");
                    let target =
                        if below.as_os_str().is_empty() { to.clone() } else { to.join(below) };
                    names.insert(target, node);
                }
            }
        }
    }

    /// Whether syncing `dir` makes this change durable. A rename between directories belongs to the target
    /// directory; no caller does such a rename.
    fn is_in(&self, dir: &Path) -> bool {
        match self {
            NameChange::Add(path, _) | NameChange::Remove(path) | NameChange::Rename(_, path) => {
                path.parent() == Some(dir)
            }
        }
    }
}

fn is_reachable(names: &BTreeMap<PathBuf, Node>, path: &Path) -> bool {
    match parent(path) {
        Some(parent) => names.get(parent) == Some(&Node::Dir) && is_reachable(names, parent),
        None => true,
    }
}

/// The directory of `path`. `None` for an entry of the root, which always exists.
fn parent(path: &Path) -> Option<&Path> {
    path.parent().filter(|parent| !is_root(parent))
}

fn is_root(path: &Path) -> bool {
    path.as_os_str().is_empty() || path == Path::new("/")
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

fn overwrite(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

/// How many of the `length` bytes of a surviving sector are written.
fn surviving_sector_bytes(rng: Option<&mut StdRng>, length: usize) -> usize {
    match rng {
        Some(rng) => {
            let torn = rng.random_ratio(1, 4);
            if torn { rng.random_range(0..=length) } else { length }
        }
        None => length,
    }
}

/// The pieces of a write that become durable independently.
fn sectors(offset: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let first = (SECTOR_BYTES - offset % SECTOR_BYTES).min(bytes.len());
    let (head, tail) = bytes.split_at(first);
    let rest = tail.chunks(SECTOR_BYTES).enumerate();
    std::iter::once((offset, head))
        .chain(rest.map(move |(i, piece)| (offset + first + i * SECTOR_BYTES, piece)))
}

#[cfg(test)]
mod tests;
