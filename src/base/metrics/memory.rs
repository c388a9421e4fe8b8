//! The memory that this process uses, and its limit.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

/// The mount points of control groups in version 2 and version 1, and the files with their memory limits. Above
/// `memory.high` the kernel throttles a process so much that a member no longer serves.
const GROUPS: [(&str, &[&str]); 2] = [
    ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
    ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
];

/// The smallest of the machine's memory, the limits of this process's control groups, such as those of a
/// container, and its `ulimit -d`. `None` if the system reports none of them.
pub fn memory_limit_bytes() -> Option<u64> {
    limit(|path| fs::read_to_string(path).ok())
}

/// The anonymous resident memory of this process, which the kernel cannot reclaim. `None` if it is not reported.
pub fn anonymous_memory_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    word_after(&status, "RssAnon:")?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// The first word after `start` on the line that begins with `start`.
fn word_after<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(start))?.split_whitespace().next()
}

/// Returns all of the allocator's cached free memory to the operating system.
pub fn return_unused_memory() {
    // SAFETY: allowed at any time, from any thread.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

static IS_RETURN_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Makes the next [`return_expired_memory`] return all unused memory. Does not block.
pub fn request_memory_return() {
    IS_RETURN_REQUESTED.store(true, Ordering::Relaxed);
}

/// Returns free memory to the operating system once the allocator's purge delay has passed.
pub fn return_expired_memory() {
    let returns_all = IS_RETURN_REQUESTED.swap(false, Ordering::Relaxed);
    // SAFETY: allowed at any time, from any thread.
    unsafe { libmimalloc_sys::mi_collect(returns_all) }
}

/// Enables or disables transparent huge pages for future allocations.
///
/// Huge pages speed up a busy process, but each takes 2 MiB however little of it is used. The kernel also refills
/// partly released huge pages, so an idle process regains memory that it has returned.
pub fn use_huge_pages(wanted: bool) {
    #[cfg(target_os = "linux")]
    // SAFETY: sets a flag of this process that decides how its memory is backed, not what is in it. Kernels that do not
    // know it refuse the call.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, libc::c_ulong::from(!wanted), 0, 0, 0);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = wanted;
}

fn limit(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let number = |path, name| word_after(&read(path)?, name)?.parse::<u64>().ok();
    let machine = number("/proc/meminfo", "MemTotal:").map(|kib| kib * 1024);
    let own = read("/proc/self/cgroup").unwrap_or_default();
    let cgroup_limits = own.lines().flat_map(|line| {
        // ID:CONTROLLERS:PATH; version 2 names no controllers.
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        let (root, files) = GROUPS[usize::from(!controllers.is_empty())];
        let controls_memory =
            controllers.is_empty() || controllers.split(',').any(|it| it == "memory");
        // Each parent group has its own limit. In a container the path may refer to groups of the host that are
        // not visible. The container's own group is then the root.
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let ends: Vec<usize> = if controls_memory { ends.collect() } else { Vec::new() };
        let groups = ends.into_iter().map(|end| format!("{root}{}", &path[..end]));
        let paths =
            groups.flat_map(|group| files.iter().map(move |file| format!("{group}/{file}")));
        let limits = paths.filter_map(|path| read(&path));
        // The content is not a number if the group has no limit.
        limits.filter_map(|text| text.trim().parse().ok()).collect::<Vec<u64>>()
    });
    let data = number("/proc/self/limits", "Max data size");
    cgroup_limits.chain(machine).chain(data).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let files = |files: &[(&str, &str)]| {
            limit(|path| {
                files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
            })
        };
        let machine = ("/proc/meminfo", "MemTotal:        2048 kB\nMemFree: 1 kB\n");
        assert_eq!(files(&[]), None);
        assert_eq!(files(&[machine]), Some(2 << 20));
        let data = |line| files(&[machine, ("/proc/self/limits", line)]);
        assert_eq!(data("Max data size   unlimited   unlimited   bytes\n"), Some(2 << 20));
        assert_eq!(data("Max data size   4096   unlimited   bytes\n"), Some(4096));
        let own = ("/proc/self/cgroup", "0::/kubepods/pod7\n");
        let pod = ("/sys/fs/cgroup/kubepods/pod7/memory.max", "max\n");
        let pods = ("/sys/fs/cgroup/kubepods/memory.max", "1048576\n");
        let container = ("/sys/fs/cgroup/memory.max", "4096\n");
        assert_eq!(files(&[machine, own, pod, pods]), Some(1 << 20));
        assert_eq!(files(&[machine, own, container]), Some(4096));
        let throttled = ("/sys/fs/cgroup/kubepods/pod7/memory.high", "65536\n");
        assert_eq!(files(&[machine, own, pod, pods, throttled]), Some(65536));
        assert_eq!(files(&[machine, own, container, throttled]), Some(4096));
        let own = ("/proc/self/cgroup", "5:cpu,memory:/docker/a\n4:pids:/docker/b\n");
        let first = ("/sys/fs/cgroup/memory/docker/a/memory.limit_in_bytes", "8192\n");
        let other = ("/sys/fs/cgroup/memory/docker/b/memory.limit_in_bytes", "1\n");
        let none = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(files(&[machine, own, first, other, none]), Some(8192));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_has_a_limit() {
        let limit_bytes = memory_limit_bytes().expect("a limit");
        let used_bytes = anonymous_memory_bytes().expect("what is used");
        assert!(1 << 18 < used_bytes && used_bytes < limit_bytes, "{used_bytes} {limit_bytes}");
    }
}
