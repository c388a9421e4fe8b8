//! Finds the descendants of this process, whichever process group or session they are in.
//!
//! A process that is a *subreaper* adopts the orphans among its descendants, so none of them can leave its tree.
//!
//! `/proc` may show the ids of an outer namespace, as after `unshare --pid`. Signalling those would hit other
//! processes, so they are translated.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use rustix::process::Pid;

/// Whether descendants can be found. Without `/proc` only the command's process group is signalled.
pub fn is_visible() -> bool {
    own_number().is_some()
}

/// The descendants of this process, without the excluded ones and theirs.
pub fn descendants(is_excluded: &dyn Fn(Pid) -> bool) -> Vec<Pid> {
    let (Some(own), Ok(entries)) = (own_number(), fs::read_dir("/proc")) else { return Vec::new() };
    let mut children: BTreeMap<i32, BTreeSet<i32>> = BTreeMap::new();
    for number in entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        // The process may have ended meanwhile.
        let stat = fs::read(format!("/proc/{number}/stat")).unwrap_or_default();
        children.entry(parent(&stat).unwrap_or(0)).or_default().insert(number);
    }
    // With the mount option `hidepid`, some processes are listed only here. Their own children follow when they are
    // adopted.
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let listed = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children
            .entry(own)
            .or_default()
            .extend(listed.split_whitespace().filter_map(|it| it.parse::<i32>().ok()));
    }
    let depth = ids_in_namespaces(own).len().saturating_sub(1);
    let (mut found, mut parents) = (Vec::new(), vec![own]);
    while let Some(parent) = parents.pop() {
        for number in children.remove(&parent).unwrap_or_default() {
            let id = if depth == 0 {
                Some(number)
            } else {
                ids_in_namespaces(number).get(depth).copied()
            };
            let pid = id.and_then(Pid::from_raw);
            if pid.is_none_or(|pid| !is_excluded(pid)) {
                found.extend(pid);
                parents.push(number);
            }
        }
    }
    found
}

/// The number of this process in `/proc`.
fn own_number() -> Option<i32> {
    fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()
}

/// Parses `ID (NAME) STATE PARENT ...`. The name may contain any bytes.
fn parent(stat: &[u8]) -> Option<i32> {
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    std::str::from_utf8(after_name).ok()?.split_whitespace().nth(1)?.parse().ok()
}

/// The ids of a process, from the namespace of `/proc` inwards.
fn ids_in_namespaces(number: i32) -> Vec<i32> {
    let status = fs::read(format!("/proc/{number}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    ids.split_whitespace().filter_map(|id| id.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_cannot_hide_its_parent_by_its_name() {
        assert_eq!(parent(b"7 (sh) S 5 7 7 0"), Some(5));
        assert_eq!(parent(b"7 (\xff) S 1 \n() R 5 7 7 0"), Some(5));
        assert_eq!(parent(b""), None);
    }
}
