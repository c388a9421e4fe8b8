//! Disks of their own for the members, which can be cut off, filled, and made read-only.
//!
//! Each is an ext4 file system in a sparse file, mounted through a loop device. It commits its
//! journal every five minutes only, so what a member did not sync is lost when the power goes. That
//! takes root and loop mounts.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::ioctl::{Setter, ioctl};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::check::{SOON, eventually_blocking, report};
use crate::process::Cluster;
use crate::shell::run;

/// The size of a disk: enough for any member. The file is sparse, so only written data takes space.
const DISK_MIB: u64 = 1024;

/// `EXT4_IOC_SHUTDOWN`: every later operation on the file system fails.
const EXT4_SHUTDOWN: u32 = 0x8004_587D;
/// A file that is written, and not synced, just before a power cut.
const CANARY: &str = "canary";
/// Without writing the journal first.
const NO_LOG_FLUSH: u32 = 2;

/// A mounted file system. Dropping it unmounts it and removes the file it is in.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
    mounted: bool,
}

impl Disk {
    /// Makes an empty disk and mounts it at `mount`, which is made.
    ///
    /// # Panics
    ///
    /// If that fails, as it does without root.
    pub fn new(mount: &Path) -> Disk {
        Disk::make(mount)
            .unwrap_or_else(|reason| panic!("no disk at {}: {reason}", mount.display()))
    }

    fn make(mount: &Path) -> Result<Disk, String> {
        unshare_mounts()?;
        let image = mount.with_extension("img");
        let file = std::fs::File::create(&image).map_err(|e| e.to_string())?;
        file.set_len(DISK_MIB << 20).map_err(|e| e.to_string())?;
        std::fs::create_dir_all(mount).map_err(|e| e.to_string())?;
        let mut disk = Disk { image, mount: mount.to_owned(), mounted: false };
        let image = disk.image.to_string_lossy().into_owned();
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image])?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&mut self) -> Result<(), String> {
        let (image, mount) = (self.image.to_string_lossy(), self.mount.to_string_lossy());
        run("mount", &["-o", "loop,commit=300", &image, &mount])?;
        self.mounted = true;
        Ok(())
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Cuts its power: every operation fails from now on, and what was not synced is gone.
    ///
    /// # Panics
    ///
    /// If the fault has no effect.
    pub fn cut_power(&self) {
        shut_down(&self.mount).expect("its power can be cut");
    }

    /// Mounts the disk again after a power cut. No process may be using it. Returns whether an
    /// unsynced write was lost. Usually it is, but another process's sync may have made it durable.
    pub fn restore_power(&mut self) -> bool {
        self.unmount();
        self.mount().expect("the disk can be mounted");
        lost_unsynced_write(&self.mount)
    }

    /// Makes the file system read-only, as the kernel does after a disk error.
    pub fn make_read_only(&self) {
        run("mount", &["-o", "remount,abort", &self.mount.to_string_lossy()]).expect("remounted");
        assert!(std::fs::write(self.mount.join("more"), "x").is_err(), "it can still be written");
    }

    /// Mounts it again, writable. No process may use it.
    pub fn make_writable(&mut self) {
        self.unmount();
        self.mount().expect("the disk can be mounted");
    }

    /// Allocates all free space except about `left_mib`.
    pub fn fill(&self, left_mib: u64) {
        let free = self.free_mib();
        assert!(free > left_mib, "only {free} MiB are free");
        // Two files, for it may have been filled in part before.
        let name = format!("ballast{left_mib}");
        let length = format!("{}M", free - left_mib);
        let path = self.mount.join(name);
        run("fallocate", &["-l", &length, &path.to_string_lossy()]).expect("filled");
    }

    /// Frees the space that [`Disk::fill`] allocated.
    pub fn empty(&self) {
        for entry in std::fs::read_dir(&self.mount).expect("the disk is mounted") {
            let entry = entry.expect("the disk is readable");
            if entry.file_name().to_string_lossy().starts_with("ballast") {
                std::fs::remove_file(entry.path()).expect("removed");
            }
        }
    }

    pub fn free_mib(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.mount).expect("the disk is mounted");
        (stat.f_bavail * stat.f_frsize) >> 20
    }

    fn unmount(&mut self) {
        let mount = self.mount.to_string_lossy().into_owned();
        // A child of a killed member may still be between fork and exec.
        eventually_blocking(SOON, "the disk is not in use", || run("umount", &[&mount]).ok());
        self.mounted = false;
        // While anything still holds it, in whichever mount namespace, mounting it again would give
        // the dead file system back.
        let image = self.image.to_string_lossy().into_owned();
        eventually_blocking(SOON, "the loop device is released", || {
            let output = Command::new("losetup").args(["-j", &image]).output().ok()?;
            (output.status.success() && output.stdout.is_empty()).then_some(())
        });
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let mount = self.mount.to_string_lossy().into_owned();
        // A failed test may leave the disk in use; it is then unmounted lazily.
        if self.mounted
            && run("umount", &[&mount]).or_else(|_| run("umount", &["-l", &mount])).is_err()
        {
            report(&format!("{mount} is left mounted"));
        }
        // A file that is gone already needs no removal.
        let _ = std::fs::remove_file(&self.image);
    }
}

/// Shuts down the ext4 file system at `mount`: unsynced data is lost, and every later operation
/// fails. Writes a canary file for [`lost_unsynced_write`] first.
///
/// # Errors
///
/// If the fault has no effect.
pub fn shut_down(mount: &Path) -> Result<(), String> {
    std::fs::write(mount.join(CANARY), "not synced").map_err(|e| e.to_string())?;
    let dir = std::fs::File::open(mount).map_err(|e| e.to_string())?;
    // SAFETY: the call reads one `u32`, which `Setter` points to.
    let done = unsafe { ioctl(&dir, Setter::<EXT4_SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
    done.map_err(|e| format!("ext4 does not shut down: {e}"))?;
    match std::fs::write(mount.join("more"), "x") {
        Ok(()) => Err("the disk still works".to_owned()),
        Err(_) => Ok(()),
    }
}

/// Whether [`shut_down`] lost an unsynced write; call it after mounting again. Usually it did, but
/// another process's sync may have made the write durable.
pub fn lost_unsynced_write(mount: &Path) -> bool {
    std::fs::remove_file(mount.join(CANARY)).is_err()
}

/// Gives this thread and its children a private mount namespace. Otherwise a namespace that another
/// process creates would copy our mounts, and keep a file system alive after we unmount it.
fn unshare_mounts() -> Result<(), String> {
    thread_local! {
        static DONE: Cell<bool> = const { Cell::new(false) };
    }
    if DONE.get() {
        return Ok(());
    }
    // SAFETY: only mounts are unshared; the files this process has open stay as they are.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNS) };
    unshared.map_err(|error| format!("cannot create a mount namespace: {error}"))?;
    run("mount", &["--make-rprivate", "/"])?;
    DONE.set(true);
    Ok(())
}

/// A cluster whose members have a disk each.
#[derive(Debug)]
pub struct Machines {
    pub cluster: Cluster,
    pub disks: Vec<Disk>,
    cuts: usize,
    losses: usize,
}

impl Machines {
    /// Starts `size` members and waits until each of them serves.
    pub async fn start(size: usize) -> Machines {
        let cluster = Cluster::prepare(size, &[]);
        let disks = (0..size).map(|member| Disk::new(&cluster.data_dir(member))).collect();
        let mut machines = Machines { cluster, disks, cuts: 0, losses: 0 };
        machines.cluster.start_all().await;
        machines
    }

    /// Cuts the power of these members, all disks before any process.
    pub fn cut_power(&mut self, members: &[usize]) {
        for member in members {
            self.disks[*member].cut_power();
        }
        for member in members {
            self.cluster.kill_unless_ended(*member);
        }
    }

    /// # Panics
    ///
    /// If fewer than half of the power cuts lost an unsynced write, which means they were
    /// ineffective.
    pub fn assert_cuts_were_real(&self) {
        let Machines { cuts, losses, .. } = self;
        report(&format!("{losses} of {cuts} power cuts lost a write that was not synced"));
        assert!(2 * losses >= *cuts && *losses > 0, "the power cuts lost nothing");
    }

    /// Gives these members power again, and starts them.
    pub fn restore_power(&mut self, members: &[usize]) {
        for member in members {
            self.cuts += 1;
            self.losses += usize::from(self.disks[*member].restore_power());
            self.cluster.spawn(*member);
        }
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // The processes first, then the disks, then what they are mounted in.
        self.cluster.kill_all();
        self.disks.clear();
    }
}
