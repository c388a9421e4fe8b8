//! What the simulated disk keeps, loses and refuses.

use super::*;

fn disk_with_file() -> (MemVfs, Arc<dyn VfsFile>, PathBuf) {
    let vfs = MemVfs::default();
    let dir = Path::new("/data");
    vfs.create_dir_all(dir).unwrap();
    vfs.sync_dir(Path::new("/")).unwrap();
    let path = dir.join("file");
    let file = vfs.create(&path).unwrap();
    (vfs, file, path)
}

#[test]
fn a_power_cut_loses_what_was_written_after_the_last_sync() {
    let (vfs, file, path) = disk_with_file();
    vfs.sync_dir(Path::new("/data")).unwrap();
    file.write_at(0, b"kept").unwrap();
    file.sync().unwrap();
    file.write_at(0, b"lost").unwrap();
    let after = vfs.after_power_cut(Survival::Nothing);
    assert_eq!(after.read(&path).unwrap(), b"kept");
    assert!(file.write_at(0, b"dead").is_err(), "the process died with the power");
    let after = vfs.after_power_cut(Survival::Everything);
    assert_eq!(after.read(&path).unwrap(), b"lost");
}

#[test]
fn a_power_cut_loses_a_name_whose_directory_was_not_synced() {
    let (vfs, file, path) = disk_with_file();
    file.write_at(0, b"content").unwrap();
    file.sync().unwrap();
    let lost = vfs.after_power_cut(Survival::Nothing);
    assert!(!lost.exists(&path).unwrap());
    assert!(lost.exists(Path::new("/data")).unwrap());
    let kept = vfs.after_power_cut(Survival::Everything);
    assert_eq!(kept.read(&path).unwrap(), b"content");
}

#[test]
fn a_removed_name_comes_back_unless_its_directory_was_synced() {
    let (vfs, _, path) = disk_with_file();
    vfs.sync_dir(Path::new("/data")).unwrap();
    vfs.remove_file(&path).unwrap();
    assert!(vfs.after_power_cut(Survival::Nothing).exists(&path).unwrap());
}

#[test]
fn a_removed_file_is_freed_once_it_is_closed_and_cannot_come_back() {
    let files_after_sync = |vfs: &MemVfs, dir| {
        vfs.sync_dir(Path::new(dir)).unwrap();
        vfs.disk().files.len()
    };
    for synced_before_removal in ["/", "/data"] {
        let (vfs, _, path) = disk_with_file();
        vfs.sync_dir(Path::new(synced_before_removal)).unwrap();
        vfs.remove_file(&path).unwrap();
        assert_eq!(files_after_sync(&vfs, "/"), 1);
        assert_eq!(files_after_sync(&vfs, "/data"), 0);
    }
    let (vfs, file, path) = disk_with_file();
    vfs.remove_file(&path).unwrap();
    assert_eq!(files_after_sync(&vfs, "/data"), 1);
    drop(file);
    assert_eq!(files_after_sync(&vfs, "/data"), 0);
}

#[test]
fn a_seed_decides_which_sectors_survive() {
    let (vfs, file, path) = disk_with_file();
    vfs.sync_dir(Path::new("/data")).unwrap();
    file.allocate(8 * SECTOR_BYTES as u64).unwrap();
    file.sync().unwrap();
    file.write_at(100, &[1; 7 * SECTOR_BYTES]).unwrap();
    let left = |seed| vfs.after_power_cut(Survival::Some(seed)).read(&path).unwrap();
    assert_eq!(left(3), left(3));
    let partly = |content: &Vec<u8>| content.contains(&1) && content[100..3000].contains(&0);
    assert!((0..16).map(left).filter(partly).count() > 8);
}

#[test]
fn a_failed_sync_loses_the_bytes_permanently() {
    let (vfs, file, path) = disk_with_file();
    vfs.sync_dir(Path::new("/data")).unwrap();
    vfs.fail(Operation::Sync, 0, io::ErrorKind::Other);
    file.write_at(0, b"gone").unwrap();
    assert!(file.sync().is_err());
    file.sync().unwrap();
    assert_eq!(vfs.read(&path).unwrap(), b"gone");
    assert_eq!(vfs.after_power_cut(Survival::Everything).read(&path).unwrap(), b"");
}

#[test]
fn a_kill_keeps_written_data_without_making_it_durable() {
    let (vfs, file, path) = disk_with_file();
    file.write_at(0, b"seen").unwrap();
    let next = vfs.after_kill();
    assert!(file.sync().is_err());
    assert_eq!(next.read(&path).unwrap(), b"seen");
    assert!(!next.after_power_cut(Survival::Nothing).exists(&path).unwrap());
}

#[test]
fn a_full_disk_refuses_growth_but_not_overwriting() {
    let (vfs, file, _) = disk_with_file();
    vfs.set_capacity(100);
    file.allocate(100).unwrap();
    file.write_at(90, &[1; 10]).unwrap();
    assert_eq!(file.write_at(91, &[1; 10]).unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[test]
fn power_goes_off_at_the_chosen_operation() {
    let (vfs, file, _) = disk_with_file();
    vfs.cut_power_after(1);
    file.write_at(0, b"a").unwrap();
    assert!(file.write_at(1, b"b").is_err());
    assert!(file.len().is_err());
}
