//! Preparations before a member opens its data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::getuid;

use super::{ServerError, discovery, etcd_data, replaced, settings, srv, wal_dir};
use crate::config::{Config, Discovery, InitialClusterState, RESOLUTION_WAIT};
use holdfast_backup::force_new_cluster as forced;
use holdfast_backup::new_cluster::NewMember;
use holdfast_base::vfs::OsVfs;
use holdfast_node::{DataDir, Settings, StartError};
use holdfast_raft::log_store::{LogOptions, LogStore};

/// A member with data resolves its URLs only to avoid a warning about changed flags, so it does not wait long.
const RESTART_RESOLUTION_WAIT: Duration = Duration::from_secs(1);

/// Carries out flags that concern the data directory and its surroundings, and adds the members that a discovery
/// service lists to `config`.
///
/// # Errors
///
/// If a new member would ignore data of etcd, if flags contradict each other, or if a preparation fails.
pub async fn prepare(config: &mut Config) -> Result<(), ServerError> {
    check_access(&config.data_dir)?;
    for warning in super::check::open_directories(config) {
        tracing::warn!("{warning}");
    }
    forced::complete(&config.data_dir)?;
    replaced::set_data_aside(config).await?;
    // A damaged directory is refused with the reason when it is opened.
    let is_new = matches!(DataDir::identity(&OsVfs, &config.data_dir), Ok(None));
    if config.unmatched_cluster.is_some() {
        let is_founding = is_new || !has_raft_state(&config.data_dir)?;
        config
            .match_own_urls(if is_founding { RESOLUTION_WAIT } else { RESTART_RESOLUTION_WAIT })
            .await;
    }
    for warning in etcd_data::check(config, is_new)? {
        tracing::warn!("{warning}");
    }
    if is_new {
        if let Some(error) =
            config.bootstrap_error.as_ref().or(config.error_without_logins.as_ref())
        {
            return Err(ServerError::Flags(error.clone()));
        }
        let default = PathBuf::from(format!("{}.holdfast", config.name));
        if default != config.data_dir && matches!(DataDir::identity(&OsVfs, &default), Ok(Some(_)))
        {
            tracing::warn!(
                data_dir = %config.data_dir.display(),
                other = %default.display(),
                "this member is starting without data, but the default data directory has data of a \
                 member with the same name: if it belongs to this member, move it to --data-dir"
            );
        }
    }
    if config.discovery.is_some() {
        if is_new || !has_raft_state(&config.data_dir)? {
            discover_members(config).await?;
        } else {
            // The data contains the members, so no list is needed.
            config.initial_cluster_state = InitialClusterState::Existing;
        }
    }
    if config.force_new_cluster && !is_new {
        force_new_cluster(config).await?;
    } else if config.force_new_cluster && config.initial_cluster.len() > 1 {
        forced::disarm(&config.data_dir)?;
        tracing::warn!(
            "--force-new-cluster has no effect: this member has no data; remove the flag"
        );
    }
    if let Some(wal_dir) = &config.wal_dir {
        let origin = match DataDir::is_restored(&OsVfs, &config.data_dir) {
            true => wal_dir::DataOrigin::Restored,
            false if is_new => wal_dir::DataOrigin::None,
            false => wal_dir::DataOrigin::Other,
        };
        wal_dir::link(&config.data_dir, wal_dir, origin)?;
    }
    for certificate in &config.tls.self_signed {
        certificate.ensure()?;
    }
    Ok(())
}

/// Replaces the initial members in `config` by those that its discovery service lists, if it has one.
pub async fn discover_members(config: &mut Config) -> Result<(), ServerError> {
    match &config.discovery.clone() {
        Some(Discovery::Registry(registry)) => {
            config.initial_cluster = discovery::members(config, registry).await?
        }
        Some(Discovery::Srv(records)) => srv::discover(config, records).await?,
        None => {}
    }
    Ok(())
}

/// Returns whether the cluster of this member was bootstrapped. A member may have stopped while it waited for
/// the others.
pub(super) fn has_raft_state(data_dir: &Path) -> Result<bool, StartError> {
    // The directory is locked, because opening the log truncates a torn end.
    let data_dir = DataDir::open_stopped(Arc::new(OsVfs), data_dir)?;
    let log = LogStore::open(Arc::new(OsVfs), data_dir.log(), LogOptions::default());
    let log = log.map_err(StartError::Log)?;
    let has_raft_state = log.has_raft_state().map_err(StartError::Log)?;
    log.close().map_err(StartError::Log)?;
    Ok(has_raft_state)
}

/// Containers of etcd's image run as root, so the folders they mount often belong to root.
pub(super) fn check_access(data_dir: &Path) -> Result<(), ServerError> {
    let nearest = data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let Err(Errno::ACCESS) = access(nearest, Access::WRITE_OK | Access::EXEC_OK) else {
        return Ok(());
    };
    let (path, user) = (data_dir.to_owned(), getuid().as_raw());
    Err(ServerError::DataDirDenied { path, user })
}

async fn force_new_cluster(config: &mut Config) -> Result<(), ServerError> {
    // The flags may still list the other members of the old cluster.
    let own = config.initial_advertise_peer_urls.clone();
    let alone = Config {
        initial_cluster: vec![(config.name.clone(), own)],
        initial_cluster_state: InitialClusterState::New,
        bootstrap_error: None,
        ..config.clone()
    };
    let Settings { data_dir, identity, initial_members: members, .. } = settings(&alone);
    let made =
        forced::force(&NewMember { data_dir, identity, members }, config.restore_pause).await?;
    // Otherwise the member may have no data yet, and would found a cluster of one.
    if made.is_some() {
        *config = alone;
    }
    match made {
        Some(restored_member) => tracing::warn!(
            cluster_id = %restored_member.cluster_id,
            keys = restored_member.summary.keys,
            pause_seconds = restored_member.pause.as_secs(),
            "made a new cluster of this member and its data; the previous data is in before-new-cluster/. \
             It grants no lock until the holders of the old cluster must have stopped. Replace \
             --force-new-cluster by --initial-cluster-state=existing, and add the other members again with \
             `holdfast member add`"
        ),
        None => tracing::warn!(
            "--force-new-cluster has no effect: this member has started with it before; remove the flag. \
             To force a new cluster again, remove before-new-cluster/ from its data directory"
        ),
    }
    Ok(())
}
