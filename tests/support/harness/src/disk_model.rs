//! A model of a disk after a power failure: files and names as of their last sync, plus none, some
//! or all of the later changes.
//!
//! As in POSIX, only a sync of its directory makes a name durable. In each directory names change in order. Each
//! sector, and the length of a file, has its value from some moment since the last sync.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File as OsFile};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::strace::Operation;

const SECTOR_BYTES: u64 = 512;
const ZEROS: [u8; SECTOR_BYTES as usize] = [0; SECTOR_BYTES as usize];

/// How much of the unsynced data survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// What has survived a crash: each path, with its content unless it is a directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Image(Vec<(PathBuf, Option<Content>)>);

type Names = BTreeMap<OsString, usize>;

#[derive(Debug, Clone)]
enum Node {
    /// The names of the last sync, and those after each change since.
    Dir(Vec<Arc<Names>>),
    File(File),
}

#[derive(Debug, Clone, Default)]
struct File {
    durable: Content,
    unsynced: Vec<Change>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Content {
    length: u64,
    /// The sectors that have other bytes than zeros. The many copies of a disk share them.
    sectors: Arc<BTreeMap<u64, [u8; SECTOR_BYTES as usize]>>,
}

#[derive(Debug, Clone)]
enum Change {
    Write(u64, Vec<u8>),
    Resize(u64),
    Reserve(u64),
}

impl Default for Disk {
    fn default() -> Disk {
        Disk { nodes: vec![Node::Dir(vec![Arc::default()])] }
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
                if !self.has(path) {
                    self.add(path, Node::File(File::default()));
                }
            }
            Operation::MakeDir(path) if path.as_os_str().is_empty() => {}
            Operation::MakeDir(path) => self.add(path, Node::Dir(vec![Arc::default()])),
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
            Operation::Sync(path) => {
                let node = self.find(path).expect("what is synced exists");
                self.nodes[node].sync();
            }
            Operation::SyncAll => self.nodes.iter_mut().for_each(Node::sync),
        }
    }

    pub fn has(&self, path: &Path) -> bool {
        self.find(path).is_some()
    }

    /// The files that would survive a crash now.
    pub fn image(&self, survival: Survival) -> Image {
        let seed = if let Survival::Some(seed) = survival { seed } else { 0 };
        let rng = &mut StdRng::seed_from_u64(seed);
        let (mut image, mut waiting) = (Image::default(), vec![(PathBuf::new(), 0)]);
        while let Some((path, node)) = waiting.pop() {
            let content = match &self.nodes[node] {
                Node::Dir(versions) => {
                    let names = &versions[surviving_version(survival, versions.len() - 1, rng)];
                    waiting.extend(names.iter().map(|(name, node)| (path.join(name), *node)));
                    None
                }
                Node::File(file) => Some(file.surviving(survival, rng)),
            };
            image.0.push((path, content));
        }
        image
    }

    /// The node of the directory and the name in it.
    fn parent_and_name<'a>(&self, path: &'a Path) -> (usize, &'a std::ffi::OsStr) {
        let dir = self.find(path.parent().expect("not the root")).expect("its directory exists");
        (dir, path.file_name().expect("it has a name"))
    }

    fn find(&self, path: &Path) -> Option<usize> {
        path.components().try_fold(0, |node: usize, component| {
            let Component::Normal(name) = component else {
                panic!("{} is not a plain relative path", path.display())
            };
            let Node::Dir(versions) = &self.nodes[node] else { return None };
            versions.last().expect("not empty").get(name).copied()
        })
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
        let mut names = Names::clone(versions.last().expect("not empty"));
        change(&mut names, name);
        versions.push(Arc::new(names));
    }

    fn change(&mut self, path: &Path, change: Change) {
        let node = self.find(path).unwrap_or_else(|| panic!("{} does not exist", path.display()));
        let Node::File(file) = &mut self.nodes[node] else { panic!("a directory is not written") };
        file.unsynced.push(change);
    }
}

/// A disk on which the whole image is durable.
impl From<&Image> for Disk {
    fn from(image: &Image) -> Disk {
        let mut disk = Disk::default();
        // The first is the root.
        for (path, content) in image.0.iter().skip(1) {
            let ((dir, name), number) = (disk.parent_and_name(path), disk.nodes.len());
            let Node::Dir(versions) = &mut disk.nodes[dir] else { unreachable!("it has entries") };
            Arc::make_mut(&mut versions[0]).insert(name.to_owned(), number);
            disk.nodes.push(match content.clone() {
                Some(durable) => Node::File(File { durable, unsynced: Vec::new() }),
                None => Node::Dir(vec![Arc::default()]),
            });
        }
        disk
    }
}

impl Image {
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|(path, _)| path.as_path())
    }

    /// Writes the files into `dir`, which is empty or does not exist.
    pub fn write_to(&self, dir: &Path) {
        fs::create_dir_all(dir).expect("a directory can be made");
        for (path, content) in &self.0 {
            match content {
                Some(content) => content.write_to(&dir.join(path)),
                None => fs::create_dir_all(dir.join(path)).expect("a directory can be made"),
            }
        }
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
        if now == 0 {
            return surviving;
        }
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
        let sectors = Arc::make_mut(&mut self.sectors);
        match change {
            Change::Write(offset, bytes) => {
                let mut at = *offset;
                let mut rest = bytes.as_slice();
                while !rest.is_empty() {
                    let (sector, within) = (at / SECTOR_BYTES, (at % SECTOR_BYTES) as usize);
                    let (piece, later) =
                        rest.split_at(rest.len().min(SECTOR_BYTES as usize - within));
                    if reaches(sector) {
                        let bytes = sectors.entry(sector).or_insert(ZEROS);
                        bytes[within..within + piece.len()].copy_from_slice(piece);
                        if *bytes == ZEROS {
                            sectors.remove(&sector);
                        }
                    }
                    (at, rest) = (at + piece.len() as u64, later);
                }
            }
            Change::Resize(length) => {
                let (last, within) = (length / SECTOR_BYTES, (length % SECTOR_BYTES) as usize);
                sectors.retain(|sector, bytes| {
                    if *sector >= last && reaches(*sector) {
                        let kept = if *sector == last { within } else { 0 };
                        bytes[kept..].fill(0);
                    }
                    *bytes != ZEROS
                });
            }
            Change::Reserve(_) => {}
        }
    }

    fn write_to(&self, path: &Path) {
        let file = OsFile::create(path).expect("a file can be made");
        for (sector, bytes) in self.sectors.iter() {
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
        disk.image(survival).write_to(dir.path());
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
        assert!(files(&disk, Survival::Nothing).is_empty(), "its name is not durable yet");
        disk.apply(&Operation::Sync("".into()));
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
        disk.apply(&Operation::SyncAll);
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
