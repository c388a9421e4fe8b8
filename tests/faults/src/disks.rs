//! A small loop-mounted file system for each member's data. It can be throttled, filled, and
//! powered off.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use holdfast_e2e::disks;
use holdfast_e2e::shell::run;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// How many times [`Disk::sync_time`] syncs.
const SYNCS: u32 = 2;

/// The write throttle of block devices. A kernel that uses only cgroup v2 does not have it.
const THROTTLE: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device";

/// The timeout for unmounting a file system that is no longer in use.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The file that fills a disk.
const BALLAST: &str = "ballast";

/// One member's file system. Its mount disappears with the runner's mount namespace.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
    /// The device number, which changes with each mount.
    device: Mutex<String>,
}

impl Disk {
    /// Creates a file system of `mib` MiB in `image` and mounts it at `mount`.
    pub fn create(image: &Path, mount: &Path, mib: u64) -> Result<Disk, String> {
        let io = |e: std::io::Error| format!("{}: {e}", image.display());
        File::create(image).map_err(io)?.set_len(mib << 20).map_err(io)?;
        fs::create_dir_all(mount).map_err(io)?;
        // Reserve no blocks (`-m 0`), or root could still write to a full disk.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image.to_string_lossy()])?;
        let (image, mount) = (image.to_owned(), mount.to_owned());
        let disk = Disk { image, mount, device: Mutex::default() };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts the disk with a journal commit interval of five minutes, so that a power cut loses unsynced data.
    fn mount(&self) -> Result<(), String> {
        let (image, mount_point) = (self.image.to_string_lossy(), self.mount.to_string_lossy());
        run("mount", &["-o", "loop,commit=300", &image, &mount_point])?;
        let device = run("findmnt", &["-n", "-o", "MAJ:MIN", "--mountpoint", &mount_point])?;
        *self.device.lock().expect("not poisoned") = device.trim().to_owned();
        if Path::new(THROTTLE).exists() {
            // A run that was killed may have left its limit on the same device.
            self.throttle(0)?;
        }
        Ok(())
    }

    /// Discards unsynced data and makes every further operation fail.
    pub fn cut_power(&self) -> Result<(), String> {
        disks::shut_down(&self.mount).map_err(|e| format!("{}: {e}", self.mount.display()))
    }

    /// Mounts the disk again; no process may be using it. Returns whether an unsynced write was
    /// lost.
    pub fn restore_power(&self) -> Result<bool, String> {
        let mount_point = self.mount.to_string_lossy();
        let deadline = Instant::now() + UNMOUNT_TIMEOUT;
        // A killed process may not have closed its files yet.
        while let Err(reason) = run("umount", &[&mount_point]) {
            if Instant::now() > deadline {
                return Err(reason);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        // Wait until the loop device is detached, or `mount` would reuse the failed file system.
        while !run("losetup", &["-j", &self.image.to_string_lossy()])?.is_empty() {
            if Instant::now() > deadline {
                return Err(format!("the loop device of {} stays", self.image.display()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.mount()?;
        Ok(disks::lost_unsynced_write(&self.mount))
    }

    /// Limits the writes per second; 0 removes the limit.
    pub fn throttle(&self, writes_per_second: u32) -> Result<(), String> {
        let device = self.device.lock().expect("not poisoned").clone();
        let text = format!("{device} {writes_per_second}");
        fs::write(THROTTLE, text).map_err(|e| format!("{THROTTLE}: {e}"))
    }

    /// The time to make a small write durable, averaged over two: after an idle period, a throttled
    /// disk lets the first writes through at once.
    pub fn sync_time(&self) -> Result<Duration, String> {
        let path = self.mount.join("probe");
        let io = |e: std::io::Error| format!("{}: {e}", path.display());
        let began = Instant::now();
        for _ in 0..SYNCS {
            let mut file = File::create(&path).map_err(io)?;
            file.write_all(&[7; 4096]).map_err(io)?;
            file.sync_all().map_err(io)?;
        }
        Ok(began.elapsed() / SYNCS)
    }

    /// Allocates all free space, and verifies that none is left.
    pub fn fill(&self) -> Result<String, String> {
        let path = self.mount.join(BALLAST);
        let io = |e: std::io::Error| format!("{}: {e}", path.display());
        let mut file = File::create(&path).map_err(io)?;
        let mut length = 0;
        // Allocate ever smaller chunks, without writing to them.
        for chunk in [64 << 20, 1 << 20, 64 << 10, 4096] {
            let allocate = |at| fallocate(&file, FallocateFlags::empty(), at, chunk).is_ok();
            while allocate(length) {
                length += chunk;
            }
        }
        file.seek(SeekFrom::End(0)).map_err(io)?;
        match file.write_all(&[1; 8192]) {
            Err(error) if error.raw_os_error() == Some(28) => Ok(format!("a write: {error}")),
            other => Err(format!("the disk is not full: {other:?}")),
        }
    }

    /// Allocates all free space but `left_bytes`.
    pub fn fill_except(&self, left_bytes: u64) -> Result<(), String> {
        let path = self.mount.join(BALLAST);
        let io = |e: std::io::Error| format!("{}: {e}", path.display());
        let length = self.free_bytes()?.checked_sub(left_bytes).ok_or("it has less already")?;
        let file = File::create(&path).map_err(io)?;
        fallocate(&file, FallocateFlags::empty(), 0, length).map_err(|e| io(e.into()))
    }

    pub fn free_bytes(&self) -> Result<u64, String> {
        let usage = statvfs(&self.mount).map_err(|e| format!("{}: {e}", self.mount.display()))?;
        Ok(usage.f_bavail * usage.f_frsize)
    }

    /// Frees the space that [`Disk::fill`] or [`Disk::fill_except`] allocated.
    pub fn free(&self) -> Result<(), String> {
        fs::remove_file(self.mount.join(BALLAST)).map_err(|e| e.to_string())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A leftover limit would affect the next user of the device. The mount ends with the
        // namespace.
        if Path::new(THROTTLE).exists()
            && let Err(message) = self.throttle(0)
        {
            eprintln!("{message}");
        }
        let _ = run("umount", &["--lazy", &self.mount.to_string_lossy()]);
    }
}

/// Whether this kernel can throttle block devices.
pub fn can_throttle() -> bool {
    Path::new(THROTTLE).exists()
}
