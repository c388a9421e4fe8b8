//! A model of a disk after a power failure: files and names as of their last sync, plus none, some
//! or all of the later changes.
//!
//! As in ext4, XFS and Btrfs, syncing a file also makes the names on its path durable. In each
//! directory names change in order; each sector, and the length of a file, has its value from some
//! moment since the last sync.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File as OsFile};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::strace::Operation;

const SECTOR_BYTES: u64 = 512;

/// How much of the unsynced data survives.
#[derive(Debug, Clone, Copy)]
pub enum Survival {
    Nothing,
    /// As after a `kill -9`.
    All,
    /// Some of it, chosen by this seed.
    Some(u64),
}

/// The files below a directory.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The first is the directory itself.
    nodes: Vec<Node>,
}

type Names = BTreeMap<OsString, usize>;

#[derive(Debug, Clone)]
enum Node {
    /// The names of the last sync, and those after each change since.
    Dir(Vec<Names>),
    File(File),
}

#[derive(Debug, Clone, Default)]
struct File {
    durable: Content,
    unsynced: Vec<Change>,
}

#[derive(Debug, Clone, Default)]
struct Content {
    length: u64,
    /// The sectors that were written. All others read as zeros.
    sectors: BTreeMap<u64, [u8; SECTOR_BYTES as usize]>,
}

#[derive(Debug, Clone)]
enum Change {
    Write(u64, Vec<u8>),
    Resize(u64),
    Reserve(u64),
}

impl Default for Disk {
    fn default() -> Disk {
        Disk { nodes: vec![Node::Dir(vec![Names::new()])] }
    }
}

impl Disk {
    /// Loads the files under `dir` as durable.
    pub fn of(dir: &Path) -> Disk {
        let mut disk = Disk::default();
        let mut waiting = vec![dir.to_owned()];
        while let Some(path) = waiting.pop() {
            for entry in fs::read_dir(path).expect("a directory can be read") {
                let path = entry.expect("and its entries").path();
                let name = path.strip_prefix(dir).expect("it lies below").to_owned();
                if path.is_dir() {
                    disk.apply(&Operation::MakeDir(name));
                    waiting.push(path);
                } else {
                    let bytes = fs::read(&path).expect("a file can be read");
                    disk.apply(&Operation::Create(name.clone()));
                    disk.apply(&Operation::Write { path: name, offset: 0, bytes });
                }
            }
        }
        disk.apply(&Operation::SyncAll);
        disk
    }

    pub fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Create(path) => {
                if self.find(path).is_none() {
                    self.add(path, Node::File(File::default()));
                }
            }
            Operation::MakeDir(path) if path.as_os_str().is_empty() => {}
            Operation::MakeDir(path) => self.add(path, Node::Dir(vec![Names::new()])),
            Operation::Write { path, offset, bytes } => {
                self.change(path, Change::Write(*offset, bytes.clone()));
            }
            Operation::Resize(path, length) => self.change(path, Change::Resize(*length)),
            Operation::Reserve(path, length) => self.change(path, Change::Reserve(*length)),
            Operation::Rename(from, to) => {
                let node = self.find(from).expect("the source exists");
                assert_eq!(
                    from.parent(),
                    to.parent(),
                    "moves between directories are not modelled"
                );
                self.rename(from, |names, name| {
                    names.remove(name);
                    names.insert(to.file_name().expect("a name").to_owned(), node);
                });
            }
            Operation::Remove(path) => self.rename(path, |names, name| {
                names.remove(name);
            }),
            Operation::Sync(path) => self.sync(path),
            Operation::SyncAll => self.nodes.iter_mut().for_each(Node::sync),
        }
    }

    /// Writes the files that would survive a power failure now into the empty directory `dir`.
    pub fn write_to(&self, dir: &Path, survival: Survival) {
        let seed = if let Survival::Some(seed) = survival { seed } else { 0 };
        self.write_node(0, dir, survival, &mut StdRng::seed_from_u64(seed));
    }

    fn write_node(&self, node: usize, path: &Path, survival: Survival, rng: &mut StdRng) {
        match &self.nodes[node] {
            Node::Dir(versions) => {
                fs::create_dir_all(path).expect("a directory can be made");
                let version = surviving_version(survival, versions.len() - 1, rng);
                for (name, node) in &versions[version] {
                    self.write_node(*node, &path.join(name), survival, rng);
                }
            }
            Node::File(file) => file.surviving(survival, rng).write_to(path),
        }
    }

    /// The node of the directory and the name in it.
    fn parent_and_name<'a>(&self, path: &'a Path) -> (usize, &'a std::ffi::OsStr) {
        let dir = self.find(path.parent().expect("not the root")).expect("its directory exists");
        (dir, path.file_name().expect("it has a name"))
    }

    fn find(&self, path: &Path) -> Option<usize> {
        self.resolve(path).last().copied().flatten()
    }

    /// The nodes on the way to a path, from the root on.
    fn resolve(&self, path: &Path) -> Vec<Option<usize>> {
        let mut nodes = vec![Some(0)];
        for component in path.components() {
            let Component::Normal(name) = component else {
                panic!("{} is not a plain relative path", path.display())
            };
            let next = nodes.last().copied().flatten().and_then(|node| match &self.nodes[node] {
                Node::Dir(versions) => versions.last().expect("not empty").get(name).copied(),
                Node::File(_) => None,
            });
            nodes.push(next);
        }
        nodes
    }

    fn add(&mut self, path: &Path, node: Node) {
        let number = self.nodes.len();
        self.nodes.push(node);
        self.rename(path, |names, name| {
            names.insert(name.to_owned(), number);
        });
    }

    /// Changes the names in the directory of `path`.
    fn rename(&mut self, path: &Path, change: impl FnOnce(&mut Names, &std::ffi::OsStr)) {
        let (dir, name) = self.parent_and_name(path);
        let Node::Dir(versions) = &mut self.nodes[dir] else { unreachable!("it has entries") };
        let mut names = versions.last().expect("not empty").clone();
        change(&mut names, name);
        versions.push(names);
    }

    fn change(&mut self, path: &Path, change: Change) {
        let node = self.find(path).unwrap_or_else(|| panic!("{} does not exist", path.display()));
        let Node::File(file) = &mut self.nodes[node] else { panic!("a directory is not written") };
        file.unsynced.push(change);
    }

    fn sync(&mut self, path: &Path) {
        let nodes: Vec<usize> = self.resolve(path).into_iter().flatten().collect();
        for (step, name) in nodes.windows(2).zip(path.components()) {
            let [dir, node] = step else { unreachable!("windows of two") };
            let Node::Dir(versions) = &mut self.nodes[*dir] else { unreachable!("it has entries") };
            // Keep only the directory's states since this name was created.
            let name = name.as_os_str();
            let without = versions.iter().rposition(|names| names.get(name) != Some(node));
            versions.drain(..without.map_or(0, |last| last + 1));
        }
        self.nodes[*nodes.last().expect("the root at least")].sync();
    }
}

impl Node {
    fn sync(&mut self) {
        match self {
            Node::Dir(versions) => {
                versions.drain(..versions.len() - 1);
            }
            Node::File(file) => {
                for change in file.unsynced.drain(..) {
                    file.durable.apply(&change, |_| true);
                }
            }
        }
    }
}

/// A moment between the last sync, which is 0, and now.
fn surviving_version(survival: Survival, now: usize, rng: &mut StdRng) -> usize {
    match survival {
        Survival::Nothing => 0,
        Survival::All => now,
        Survival::Some(_) => rng.random_range(0..=now),
    }
}

impl File {
    fn surviving(&self, survival: Survival, rng: &mut StdRng) -> Content {
        let mut surviving = self.durable.clone();
        let now = self.unsynced.len();
        let mut versions = BTreeMap::new();
        let mut length = surviving.length;
        let length_of = surviving_version(survival, now, rng);
        for (version, change) in self.unsynced.iter().enumerate() {
            surviving.apply(change, |sector| {
                version
                    < *versions
                        .entry(sector)
                        .or_insert_with(|| surviving_version(survival, now, rng))
            });
            if version < length_of {
                length = change.length_after(length);
            }
        }
        surviving.apply(&Change::Resize(length), |_| true);
        surviving
    }
}

impl Change {
    fn length_after(&self, length: u64) -> u64 {
        match self {
            Change::Write(offset, bytes) => length.max(offset + bytes.len() as u64),
            Change::Resize(length) => *length,
            Change::Reserve(least) => length.max(*least),
        }
    }
}

impl Content {
    /// Applies a change to those sectors that `reaches` names.
    fn apply(&mut self, change: &Change, mut reaches: impl FnMut(u64) -> bool) {
        self.length = change.length_after(self.length);
        match change {
            Change::Write(offset, bytes) => {
                let mut at = *offset;
                let mut rest = bytes.as_slice();
                while !rest.is_empty() {
                    let (sector, within) = (at / SECTOR_BYTES, (at % SECTOR_BYTES) as usize);
                    let (piece, later) =
                        rest.split_at(rest.len().min(SECTOR_BYTES as usize - within));
                    if reaches(sector) {
                        let sector =
                            self.sectors.entry(sector).or_insert([0; SECTOR_BYTES as usize]);
                        sector[within..within + piece.len()].copy_from_slice(piece);
                    }
                    (at, rest) = (at + piece.len() as u64, later);
                }
            }
            Change::Resize(length) => {
                let (last, within) = (length / SECTOR_BYTES, (length % SECTOR_BYTES) as usize);
                self.sectors.retain(|sector, bytes| {
                    if *sector >= last && reaches(*sector) {
                        let kept = if *sector == last { within } else { 0 };
                        bytes[kept..].fill(0);
                    }
                    true
                });
            }
            Change::Reserve(_) => {}
        }
    }

    fn write_to(&self, path: &Path) {
        let file = OsFile::create(path).expect("a file can be made");
        for (sector, bytes) in &self.sectors {
            let at = sector * SECTOR_BYTES;
            let length = self.length.saturating_sub(at).min(SECTOR_BYTES) as usize;
            file.write_all_at(&bytes[..length], at).expect("a file can be written");
        }
        file.set_len(self.length).expect("a file can be resized");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &str, offset: u64, bytes: &[u8]) -> Operation {
        Operation::Write { path: path.into(), offset, bytes: bytes.to_vec() }
    }

    fn files(disk: &Disk, survival: Survival) -> BTreeMap<String, Vec<u8>> {
        let dir = tempfile::tempdir().expect("a directory");
        disk.write_to(dir.path(), survival);
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(dir.path()).expect("it exists") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            found.insert(name, fs::read(path).expect("a file"));
        }
        found
    }

    #[test]
    fn synced_data_survives_and_unsynced_data_may() {
        let mut disk = Disk::default();
        disk.apply(&Operation::Create("old".into()));
        disk.apply(&write("old", 0, b"one"));
        assert!(files(&disk, Survival::Nothing).is_empty());
        assert_eq!(files(&disk, Survival::All)["old"], b"one");

        disk.apply(&Operation::Sync("old".into()));
        disk.apply(&write("old", 2, b"ly"));
        disk.apply(&Operation::Rename("old".into(), "new".into()));
        assert_eq!(files(&disk, Survival::Nothing), [("old".to_owned(), b"one".to_vec())].into());
        assert_eq!(files(&disk, Survival::All), [("new".to_owned(), b"only".to_vec())].into());
        let some: Vec<_> = (0..100).map(|seed| files(&disk, Survival::Some(seed))).collect();
        let seen = |name: &str, bytes: &[u8]| {
            some.iter().any(|files| files.get(name).is_some_and(|found| found == bytes))
        };
        // The length may be the new one where the bytes are the old, and the other way round.
        for bytes in [&b"one"[..], b"only", b"onl", b"one\0"] {
            assert!(seen("old", bytes) && seen("new", bytes), "{bytes:?}");
        }

        disk.apply(&Operation::Sync("".into()));
        assert_eq!(files(&disk, Survival::Nothing), [("new".to_owned(), b"one".to_vec())].into());
        disk.apply(&Operation::Remove("new".into()));
        disk.apply(&Operation::SyncAll);
        assert!(files(&disk, Survival::All).is_empty());
    }

    #[test]
    fn a_sector_is_what_it_was_at_one_moment() {
        let mut disk = Disk::default();
        disk.apply(&Operation::Create("file".into()));
        disk.apply(&write("file", 0, &[1; 1024]));
        disk.apply(&Operation::Sync("file".into()));
        disk.apply(&write("file", 0, &[2; 1024]));
        disk.apply(&write("file", 0, &[3; 1024]));
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let bytes = &files(&disk, Survival::Some(seed))["file"];
            let (first, second) = bytes.split_at(512);
            assert!([first, second].iter().all(|sector| sector.iter().all(|b| *b == sector[0])));
            seen.insert((first[0], second[0]));
        }
        assert_eq!(seen.len(), 9);
    }
}
