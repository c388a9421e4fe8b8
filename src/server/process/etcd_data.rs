//! Finds data of etcd that a member would ignore.
//!
//! A member that starts empty beside them grants the locks that are held there. This happens when only the program or
//! the image of a deployment is changed, because the default places of the data differ.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use super::ServerError;
use crate::config::{Config, ETCD_FOLDERS, InitialClusterState};
use holdfast_common::shell::quoted;
use holdfast_node::StartError;

/// Where a member of etcd has its keys, below its data directory.
const ETCD_FILE: &str = "member/snap/db";

/// How many levels of empty folders a volume may have, and still count as empty.
const MAX_EMPTY_LEVELS: usize = 3;

/// Returns a warning for each folder of etcd's images that this member does not use.
///
/// # Errors
///
/// If the member `is_new`, and data of etcd may be in or beside its data directory. Also if it would found a
/// cluster while they may be in such a folder.
pub(super) fn check(config: &Config, is_new: bool) -> Result<Vec<String>, ServerError> {
    if is_new && let Some((file, wanted)) = etcd_file(config) {
        return Err(ServerError::EtcdData { advice: import_advice(config, &file, &wanted), file });
    }
    // A member that joins receives the data of its cluster.
    let founds = is_new && config.initial_cluster_state == InitialClusterState::New;
    let data_dir = config.data_dir.display();
    let mut warnings = Vec::new();
    for folder in unused_folders(config) {
        if founds && !is_empty(&folder, MAX_EMPTY_LEVELS) {
            return Err(refusal(&folder, &config.data_dir));
        }
        warnings.push(format!(
            "{} is mounted, but this member keeps its data in {data_dir}: unless that is a volume too, the data is \
             lost with the container; mount a volume there, and remove the unused one",
            folder.display()
        ));
    }
    Ok(warnings)
}

/// How to restore `file` into `wanted`, so that this member accepts that directory.
fn import_advice(config: &Config, file: &Path, wanted: &Path) -> String {
    let [file, wanted] = [file, wanted].map(|path| quoted(&path.to_string_lossy()));
    let then = "and start with that --data-dir";
    let is_alone = config.initial_cluster.len() == 1
        && config.discovery.is_none()
        && config.bootstrap_error.is_none();
    if !is_alone {
        // Members that import their own files would get different cluster ids.
        return format!(
            "copy one snapshot of etcd to all members (docs/operate/migrate.md), import it with `holdfast restore \
             SNAPSHOT FLAGS --data-dir {wanted}`, where FLAGS are all of this member's flags, {then}"
        );
    }
    let urls = config.initial_advertise_peer_urls.join(",");
    let [name, urls, token] =
        [&config.name, &urls, &config.initial_cluster_token].map(|it| quoted(it));
    format!(
        "import the data with `holdfast restore {file} --data-dir {wanted} --name {name} \
         --initial-advertise-peer-urls {urls} --initial-cluster-token {token}` {then}"
    )
}

fn refusal(folder: &Path, data_dir: &Path) -> ServerError {
    let (folder, data_dir) = (folder.display(), data_dir.display());
    let text = format!(
        "{folder} is mounted and may have the data of etcd, but this member would create an empty cluster in \
         {data_dir}: migrate the data with `holdfast snapshot save` while etcd runs, and `holdfast restore` into a \
         volume at {data_dir} (docs/operate/migrate.md); to start without that data, or if this member replaces one \
         in a running cluster, just remove that mount"
    );
    StartError::Disk(io::Error::other(text)).into()
}

/// The data file of the etcd member that these flags would start, and a directory for the imported data.
fn etcd_file(config: &Config) -> Option<(PathBuf, PathBuf)> {
    let data_dir = &config.data_dir;
    let etcd_default = PathBuf::from(format!("{}.etcd", config.name));
    let own_default = PathBuf::from(format!("{}.holdfast", config.name));
    let mut beside = data_dir.clone().into_os_string();
    beside.push(".holdfast");
    let mut places = vec![
        (data_dir.clone(), PathBuf::from(beside)),
        // The volumes of etcd's and of Bitnami's image have the data one level down.
        (data_dir.join(&etcd_default), data_dir.join(&own_default)),
        (data_dir.join("data"), data_dir.join(&own_default)),
    ];
    // Without --data-dir each program uses its own default.
    if *data_dir == own_default {
        places.push((etcd_default, own_default));
    }
    let mut files = places.into_iter().map(|(dir, wanted)| (dir.join(ETCD_FILE), wanted));
    // etcd's folders are private, and often belong to another user.
    let is_hidden = |error: io::Error| error.kind() == ErrorKind::PermissionDenied;
    files.find(|(file, _)| file.try_exists().unwrap_or_else(is_hidden))
}

/// Those of [`ETCD_FOLDERS`] that exist, and contain neither the data nor the log.
fn unused_folders(config: &Config) -> Vec<PathBuf> {
    let listed = env::var_os(ETCD_FOLDERS).unwrap_or_default();
    let mounted = Vec::from_iter(env::split_paths(&listed).filter(|folder| folder.is_dir()));
    // A mount at /bitnami/etcd also creates /bitnami.
    let is_parent = |folder: &Path| mounted.iter().any(|it| it.parent() == Some(folder));
    let own = [Some(&config.data_dir), config.wal_dir.as_ref()];
    let is_used = |folder: &Path| own.iter().flatten().any(|dir| contains(folder, dir));
    mounted.iter().filter(|folder| !is_parent(folder) && !is_used(folder)).cloned().collect()
}

/// Whether `dir`, which need not exist, is in `folder`, also through a link or a second mount.
fn contains(folder: &Path, dir: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let dir = Path::new(".").join(dir);
    let nearest = dir.ancestors().find_map(|path| path.canonicalize().ok());
    nearest.is_some_and(|nearest| nearest.ancestors().any(|path| id(path) == id(folder)))
}

/// Whether `folder` is known to have no files. One that cannot be read may have some.
fn is_empty(folder: &Path, levels: usize) -> bool {
    let Ok(mut entries) = fs::read_dir(folder) else { return false };
    entries.all(|entry| {
        entry.is_ok_and(|entry| {
            // A new ext4 volume has this folder, which only root can read.
            entry.file_name() == "lost+found" || levels > 0 && is_empty(&entry.path(), levels - 1)
        })
    })
}
