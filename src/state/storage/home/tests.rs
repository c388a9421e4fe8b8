//! Tests of installed and migrated states, on disks that fail and lose power.

use super::*;
use crate::storage::Batch;
use crate::storage::sled_files::tests::{Pairs, pairs};
use crate::vfs::{MemVfs, Operation, Survival};

#[test]
fn current_is_the_golden_one() {
    let state = |format, release: &str| {
        let (name, release) = ("state-12".to_owned(), release.to_owned());
        Manifest { name, format, release }
    };
    for (state, text) in [
        (state(1, ""), "state-12 a2c7a362\n"),
        (state(2, "0.3.0"), "state-12 engine-2 release-0.3.0 9a318e45\n"),
    ] {
        assert_eq!(state.to_text(), text);
        assert_eq!(Manifest::from_text(text), Some(state));
    }
}

fn put(engine: &mut dyn Engine, value: &str) -> io::Result<()> {
    let mut batch = Batch::default();
    batch.put("k", value);
    engine.apply(batch)?;
    engine.flush()
}

fn value(engine: &dyn Engine) -> String {
    let value = engine.get(b"k").expect("get");
    value.map_or(String::new(), |value| String::from_utf8(value).expect("text"))
}

fn simulated(vfs: &MemVfs) -> StateDir {
    let vfs = Arc::new(vfs.clone());
    StateDir::new(PathBuf::from("/data/state"), vfs.clone(), Arc::new(MemoryEngines(vfs)))
}

fn staged_replaces_old_only_when_activated(home: &StateDir) {
    let mut engine = home.open().expect("open");
    put(engine.as_mut(), "old").expect("put");
    drop(engine);

    let mut staged = home.stage().expect("stage");
    put(staged.engine(), "abandoned").expect("put");
    drop(staged);
    let engine = home.open().expect("open");
    assert_eq!(value(engine.as_ref()), "old");
    drop(engine);

    let mut staged = home.stage().expect("stage");
    put(staged.engine(), "new").expect("put");
    let mut next = home.stage().expect("a second staged state");
    drop(home.activate(staged).expect("activate"));
    home.sweep().expect("sweep");
    put(next.engine(), "still staged").expect("put");
    drop(next);
    let engine = home.open().expect("open");
    assert_eq!(value(engine.as_ref()), "new");
    assert_eq!(home.directories().expect("list").len(), 1);
}

#[test]
fn a_staged_state_replaces_the_old_one_only_when_activated() {
    let directory = tempfile::tempdir().expect("tempdir");
    let home = StateDir::on_disk(directory.path().join("state"), 1 << 20);
    staged_replaces_old_only_when_activated(&home);
    staged_replaces_old_only_when_activated(&simulated(&MemVfs::default()));
}

/// Runs the operations of a member. Records in `acknowledged` what must not be lost from then on.
fn live(home: &StateDir, acknowledged: &mut &str) -> io::Result<()> {
    put(home.open()?.as_mut(), "old")?;
    *acknowledged = "old";
    let mut staged = home.stage()?;
    put(staged.engine(), "abandoned")?;
    drop(staged);
    let mut staged = home.stage()?;
    put(staged.engine(), "new")?;
    drop(home.activate(staged)?);
    *acknowledged = "new";
    home.sweep()
}

#[test]
fn a_power_cut_at_any_operation_leaves_the_old_state_or_the_new() {
    let whole = MemVfs::default();
    live(&simulated(&whole), &mut "").expect("nothing is in the way");
    assert!(whole.operations() > 30);
    for cut in 0..whole.operations() {
        let seeds = (0..6).map(|seed| Survival::Some(cut * 6 + seed));
        for survival in [Survival::Nothing, Survival::Everything].into_iter().chain(seeds) {
            let vfs = MemVfs::default();
            vfs.cut_power_after(cut);
            let mut acknowledged = "";
            live(&simulated(&vfs), &mut acknowledged).expect_err("the power was cut");
            let left = vfs.after_power_cut(survival);
            // Cuts the power again during the recovery.
            left.cut_power_after(cut % 7);
            drop(simulated(&left).open());
            let left = left.after_power_cut(survival);
            let context = format!("cut at {cut}, {survival:?}, {acknowledged:?} acknowledged");
            assert_still_usable(&simulated(&left), acknowledged, &context);
        }
    }
}

/// Checks that the state contains at least what was acknowledged and at most what was written.
fn assert_still_usable(home: &StateDir, acknowledged: &str, context: &str) {
    let engine = home.open().unwrap_or_else(|error| panic!("{context}: {error}"));
    let allowed: &[&str] = match acknowledged {
        "" => &["", "old"],
        "old" => &["old", "new"],
        _ => &["new"],
    };
    let found = value(engine.as_ref());
    assert!(allowed.contains(&found.as_str()), "{context}: found {found:?}");
    drop(engine);
    assert_eq!(home.directories().expect("list").len(), 1, "{context}");
    live(home, &mut "").expect("the state is usable");
    assert_eq!(value(home.open().expect("open").as_ref()), "new");
}

#[test]
fn an_error_at_any_operation_leaves_the_old_state_or_the_new() {
    use Operation::{Name, Resize, Sync, SyncDir, Write};
    let mut errors = 0;
    for operation in [Write, Sync, Resize, Name, SyncDir] {
        for after in 0..40 {
            let seeds = (0..12).map(|seed| Survival::Some(after * 12 + seed));
            for survival in [Survival::Nothing, Survival::Everything].into_iter().chain(seeds) {
                let vfs = MemVfs::default();
                vfs.fail(operation, after, io::ErrorKind::Other);
                let mut acknowledged = "";
                // Failing to remove an old directory is not an error.
                errors += usize::from(live(&simulated(&vfs), &mut acknowledged).is_err());
                let left = vfs.after_power_cut(survival);
                let context = format!("{operation:?} {after}, {survival:?}, {acknowledged:?}");
                assert_still_usable(&simulated(&left), acknowledged, &context);
            }
        }
    }
    assert!(errors > 200, "{errors}");
}

/// A state in the files of the released engine. Its history is in blocks, and some records were removed.
fn released_state(root: &Path) -> Pairs {
    let mut engine = StateDir::on_disk(root.to_owned(), 1 << 20).open().expect("a new state");
    let record = |main| [&b"r"[..], &crate::types::Revision::new(main, 0).to_bytes()].concat();
    let mut batch = Batch::default();
    for main in 2..600 {
        batch.put(record(main), vec![main as u8; 200]);
        batch.put(format!("p{main}"), "a member");
    }
    engine.apply(batch).expect("written");
    let garbage = (2..600).step_by(7).map(record).collect();
    engine.apply(Batch { garbage, ..Batch::default() }).expect("removed");
    engine.flush().expect("flushed");
    pairs(engine.as_ref(), b"")
}

#[test]
fn a_state_in_another_engines_files_is_migrated_whole_and_once() {
    let directory = tempfile::tempdir().expect("tempdir");
    let root = directory.path().join("state");
    let written = released_state(&root);
    assert!(written.len() > 1_000);
    let released = StateDir::on_disk(root.clone(), 1 << 20);
    let next = Arc::new(NextSledEngines { cache_bytes: 1 << 20 });
    let next = StateDir::new(root.clone(), Arc::new(OsVfs), next);

    let copy = next.open_copy(&directory.path().join("copy")).expect("a copy");
    assert!(pairs(copy.as_ref(), b"") == written);
    assert!(pairs(released.open().expect("the state is unchanged").as_ref(), b"") == written);
    for _ in 0..2 {
        let engine = next.open().expect("migrated");
        assert!(pairs(engine.as_ref(), b"") == written);
        assert_eq!(next.directories().expect("listed"), ["state-2"]);
    }
    let copy = next.open_copy(&directory.path().join("next copy")).expect("a copy");
    assert!(pairs(copy.as_ref(), b"") == written);
    for refused in [released.open().map(drop), released.check_present()] {
        let error = refused.expect_err("a later format").to_string();
        assert!(error.contains("start release 0."), "{error}");
    }
    let mut staged = next.stage().expect("staged");
    put(staged.engine(), "from another member").expect("put");
    drop(next.activate(staged).expect("activated"));
    assert_eq!(value(next.open().expect("open").as_ref()), "from another member");
}

#[test]
fn a_state_that_the_first_release_wrote_is_migrated_whole() {
    let recorded =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/data/state-0.1.0");
    let directory = tempfile::tempdir().expect("tempdir");
    let copy = |name: &str| {
        let root = directory.path().join(name);
        copy_dir(&recorded, &root).expect("copied");
        root
    };
    let released = StateDir::on_disk(copy("released"), 1 << 20).open().expect("opened as it is");
    let next = Arc::new(NextSledEngines { cache_bytes: 1 << 20 });
    let next = StateDir::new(copy("next"), Arc::new(OsVfs), next).open().expect("migrated");
    let expected = pairs(released.as_ref(), b"");
    assert!(expected.len() > 100, "{}", expected.len());
    assert!(pairs(next.as_ref(), b"") == expected);
}

#[test]
fn a_damaged_state_is_not_migrated_and_stays() {
    let directory = tempfile::tempdir().expect("tempdir");
    let root = directory.path().join("state");
    released_state(&root);
    let slabs = root.join("state-1/slabs");
    let largest = OsVfs.list(&slabs).expect("listed").into_iter().map(|name| slabs.join(name));
    let largest = largest.max_by_key(|file| fs::metadata(file).expect("a file").len());
    let largest = largest.expect("slabs");
    let mut bytes = fs::read(&largest).expect("read");
    bytes[20] ^= 1;
    fs::write(&largest, bytes).expect("damaged");
    let next = Arc::new(NextSledEngines { cache_bytes: 1 << 20 });
    let next = StateDir::new(root.clone(), Arc::new(OsVfs), next);
    let error = next.open().err().expect("refused");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains(largest.to_str().expect("UTF-8")), "{error}");
    assert_eq!(next.directories().expect("listed"), ["state-1"]);
}

/// An engine with another format on a simulated disk.
struct NextMemoryEngines(MemoryEngines);

impl Engines for NextMemoryEngines {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        self.0.open(dir)
    }

    fn format(&self) -> u32 {
        SLED_ALPHA_124 + 1
    }
}

/// Copies `from`, a directory on the real disk, to `to` on a simulated disk, durably.
fn load(vfs: &MemVfs, from: &Path, to: &Path) {
    create_dir_durably(vfs, to).expect("made");
    for name in OsVfs.list(from).expect("listed") {
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            load(vfs, &from, &to);
        } else {
            let file = vfs.create(&to).expect("made");
            file.write_at(0, &fs::read(from).expect("read")).expect("written");
            file.sync().expect("synced");
        }
    }
    vfs.sync_dir(to).expect("synced");
}

#[test]
#[ignore = "long"]
fn a_power_cut_at_any_operation_of_a_migration_loses_nothing() {
    let directory = tempfile::tempdir().expect("tempdir");
    let root = directory.path().join("state");
    let written = released_state(&root);
    let disk = || {
        let vfs = MemVfs::default();
        load(&vfs, &root, Path::new("/data/state"));
        vfs
    };
    let home = |vfs: &MemVfs| {
        let vfs = Arc::new(vfs.clone());
        let engines = Arc::new(NextMemoryEngines(MemoryEngines(vfs.clone())));
        StateDir::new(PathBuf::from("/data/state"), vfs, engines)
    };
    let whole = disk();
    let before = whole.operations();
    home(&whole).open().expect("nothing is in the way");
    let operations = whole.operations() - before;
    assert!(operations > 10, "{operations}");
    for cut in 0..operations {
        let seeds = (0..4).map(|seed| Survival::Some(cut * 4 + seed));
        for survival in [Survival::Nothing, Survival::Everything].into_iter().chain(seeds) {
            let vfs = disk();
            vfs.cut_power_after(cut);
            home(&vfs).open().err().expect("the power was cut");
            let left = vfs.after_power_cut(survival);
            // Cuts the power again during the recovery.
            left.cut_power_after(cut % 7);
            drop(home(&left).open());
            let left = left.after_power_cut(survival);
            let engine = home(&left).open();
            let engine = engine.unwrap_or_else(|error| panic!("{cut}, {survival:?}: {error}"));
            assert!(pairs(engine.as_ref(), b"") == written, "cut at {cut}, {survival:?}");
            assert_eq!(home(&left).directories().expect("listed").len(), 1);
        }
    }
}

#[test]
fn a_state_is_never_removed_because_current_is_missing() {
    let vfs = MemVfs::default();
    let home = simulated(&vfs);
    home.check_present().expect_err("there never was one");
    vfs.create_dir_all(Path::new("/data/state/state-1")).expect("a first start that has crashed");
    put(home.open().expect("a first start, again").as_mut(), "kept").expect("put");
    home.check_present().expect("it is there");
    let file = Path::new("/data/state/CURRENT");
    let bytes = vfs.read(file).expect("written");

    for missing in ["of the first state", "of a later one"] {
        vfs.remove_file(file).expect(missing);
        for refused in [home.open().map(drop), home.check_present()] {
            let error = refused.expect_err(missing);
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            let text = error.to_string();
            assert!(text.contains("/data/state/CURRENT: missing"), "{text}");
            assert!(text.contains("bring back the same directory"), "{text}");
        }
        vfs.create(file).and_then(|file| file.write_at(0, &bytes)).expect("brought back");
        assert_eq!(value(home.open().expect("open").as_ref()), "kept");
        vfs.create_dir_all(Path::new("/data/state/state-7")).expect("a later one");
    }
}

#[test]
fn any_changed_byte_in_current_prevents_the_start() {
    let vfs = MemVfs::default();
    let home = simulated(&vfs);
    put(home.open().expect("open").as_mut(), "kept").expect("put");
    vfs.create_dir_all(Path::new("/data/state/state-3")).expect("another directory");
    let file = Path::new("/data/state/CURRENT");
    let bytes = vfs.read(file).expect("written");
    for at in 0..bytes.len() {
        for bit in 0..8 {
            vfs.tamper(file, |content| content[at] ^= 1 << bit);
            let error = home.open().err().expect("damaged");
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().contains("/data/state/CURRENT: damaged"), "{error}");
            vfs.tamper(file, |content| content.clone_from(&bytes));
        }
        vfs.tamper(file, |content| content.truncate(at));
        home.open().err().expect("cut off");
        vfs.tamper(file, |content| content.clone_from(&bytes));
    }
    assert_eq!(value(home.open().expect("repaired").as_ref()), "kept");
}

/// Changes the state as a release without the seal does, or as damage does.
fn change_unsealed(home: &StateDir, value: &str) {
    let mut engine = home.engines.open(&home.root.join("state-1")).expect("open");
    put(engine.as_mut(), value).expect("put");
}

#[test]
fn a_changed_state_is_refused_and_kept_unless_an_earlier_release_has_run() {
    let vfs = MemVfs::default();
    let home = simulated(&vfs);
    let verified =
        || home.open().and_then(|engine| engine.verify().map(|()| value(engine.as_ref())));
    put(home.open().expect("open").as_mut(), "upgraded").expect("put");
    assert_eq!(verified().expect("it is intact"), "upgraded");

    vfs.remove_dir_all(&home.root.join(SEALED)).expect("it exists");
    change_unsealed(&home, "rolled back");
    assert_eq!(verified().expect("it is sealed anew"), "rolled back");

    change_unsealed(&home, "damaged");
    for _ in 0..2 {
        let refusal = verified().expect_err("it differs").to_string();
        assert!(
            refusal.contains("member replace") && refusal.contains("#damaged-state"),
            "{refusal}"
        );
    }
    vfs.remove_dir_all(&home.root.join(SEALED)).expect("it exists");
    assert_eq!(verified().expect("an operator has accepted it"), "damaged");
}
