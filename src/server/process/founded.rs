//! Keeps a folder from `holdfast init` from founding a second cluster.
//!
//! Only the first start of a cluster may begin without data. A member that has lost its data cannot remember that it
//! has run, so it records that beside its settings, before it serves its first client. From then on it starts as with
//! `--initial-cluster-state=existing`. A new cluster needs all its initial members, so one mark among them is enough.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use super::on_another_thread;
use crate::config::{Config, InitialClusterState};
use holdfast_base::vfs::{OsVfs, replace_file};
use holdfast_node::Node;

/// The mark that the member with `config` has to write.
pub(super) fn missing_mark(config: &Config) -> Option<PathBuf> {
    config.founded_mark.clone().filter(|_| config.initial_cluster_state == InitialClusterState::New)
}

/// A folder that is read-only is no reason to refuse service, so a failure is only logged.
pub(super) async fn write(mark: PathBuf, node: &Node) {
    let file = mark.display().to_string();
    let write = async move || {
        replace_file(&OsVfs, &mark, b"")?;
        // Under Compose the folder belongs to another user, who must be able to copy it.
        fs::set_permissions(&mark, Permissions::from_mode(0o644))
    };
    match on_another_thread(write).await {
        Ok(()) => node.members.record_founding_forbidden(),
        Err(error) => tracing::warn!(
            file,
            %error,
            "cannot record that the cluster has bootstrapped, so this member could bootstrap a second one if it lost \
             its data: make the folder writable, or add `initial-cluster-state: existing` to its settings"
        ),
    }
}
