//! Tests of installed states, on disks that fail and lose power.

use super::*;
use crate::Batch;
use holdfast_base::vfs::{MemVfs, Operation, Survival};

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

pub fn simulated(vfs: &MemVfs) -> StateDir {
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

/// Copies a state of `tests/formats/data` to `root`.
pub fn copy_recorded(name: &str, root: &Path) {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/data");
    copy_dir(&data.join(name), root).expect("copied");
}

#[test]
fn a_state_of_a_later_format_is_refused_with_the_release_that_reads_it() {
    let vfs = MemVfs::default();
    let home = simulated(&vfs);
    drop(home.open().expect("open"));
    let later = Manifest { name: "state-1".into(), format: FORMAT + 1, release: "7.0.0".into() };
    replace_file(&vfs, &home.root.join(CURRENT), later.to_text().as_bytes()).expect("written");
    for refused in [home.open().map(drop), home.check_present()] {
        let error = refused.expect_err("a later format").to_string();
        assert!(error.contains("start release 7.0.0"), "{error}");
    }
}

/// A transfer may have begun before the member rewrites its own state.
#[test]
fn a_sweep_spares_an_earlier_state_that_is_still_staged() {
    let home = simulated(&MemVfs::default());
    drop(home.open().expect("open"));
    let [mut received, mut rewritten] = [(); 2].map(|()| home.stage().expect("stage"));
    put(received.engine(), "received").and(put(rewritten.engine(), "rewritten")).expect("put");
    for staged in [rewritten, received] {
        drop(home.activate(staged).expect("activate"));
        home.sweep().expect("sweep");
    }
    assert_eq!(home.directories().expect("list"), ["state-2"]);
    assert_eq!(value(home.open().expect("open").as_ref()), "received");
}

#[test]
fn a_staged_state_that_cannot_be_read_back_replaces_nothing() {
    let directory = tempfile::tempdir().expect("tempdir");
    let home = StateDir::on_disk(directory.path().join("state"), 1 << 20);
    put(home.open().expect("open").as_mut(), "old").expect("put");
    let mut staged = home.stage().expect("stage");
    put(staged.engine(), "new").expect("put");
    truncate_leaves(&OsVfs, &staged.directory.path).expect("damaged");
    let refusal = home.activate(staged).err().expect("refused").to_string();
    assert!(
        refusal.contains("replaces nothing") && !refusal.contains("member replace"),
        "{refusal}"
    );
    assert_eq!(value(home.open().expect("open").as_ref()), "old");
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
