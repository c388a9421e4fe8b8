//! The faults of a member's files that can be found without starting it.

use std::fmt::Display;

use super::{drift, etcd_data, prepare};
use crate::config::Config;
use crate::telemetry::LogOutput;
use crate::tls::{ServerTls, Side};
use holdfast_base::vfs::{OsVfs, private};
use holdfast_node::{DataDir, Jwt, refuse_false_founder};

/// What `holdfast check` prints, one line each.
#[derive(Default)]
pub struct Findings {
    pub faults: Vec<String>,
    pub warnings: Vec<String>,
}

/// Examines the member with `config`. This changes nothing, so it may be running.
pub async fn examine(config: &Config) -> Findings {
    let drift = drift::find(config).await;
    let mut findings = Findings {
        faults: [faults(config), drift.faults].concat(),
        warnings: [open_directories(config), config.warnings.clone(), drift.warnings].concat(),
    };
    findings.warnings.extend(sides(config)[0].as_ref().and_then(Side::warning));
    if let Some(error) = &config.error_without_logins {
        match drift::has_logins(config) {
            Some(true) => {}
            Some(false) => findings.faults.push(error.to_string()),
            None => findings
                .warnings
                .push(format!("the start fails unless authentication is on in the data: {error}")),
        }
    }
    let is_new = matches!(DataDir::identity(&OsVfs, &config.data_dir), Ok(None));
    match etcd_data::check(config, is_new) {
        Ok(warnings) => findings.warnings.extend(warnings),
        Err(refusal) => findings.faults.push(refusal.to_string()),
    }
    findings
}

/// The TLS of the client port and of the peer port, unless the member generates its certificate.
pub(super) fn sides(config: &Config) -> [Option<Side>; 2] {
    let tls = &config.tls;
    let is_generated = |it: &ServerTls| tls.self_signed.iter().any(|own| own.files == it.identity);
    [
        Side {
            incoming: tls.clients.clone(),
            outgoing: None,
            urls: config.advertise_client_urls.clone(),
        },
        Side {
            incoming: tls.peers.clone(),
            outgoing: tls.outgoing.clone(),
            urls: config.initial_advertise_peer_urls.clone(),
        },
    ]
    .map(|side| (!side.incoming.as_ref().is_some_and(is_generated)).then_some(side))
}

/// A warning for each existing directory of the member that is open to other users.
pub(super) fn open_directories(config: &Config) -> Vec<String> {
    // A member finds a separate log by this link, also without the flag.
    let linked = std::fs::read_link(config.data_dir.join("log")).ok();
    let dirs = [Some(&config.data_dir), config.wal_dir.as_ref().or(linked.as_ref())];
    dirs.into_iter().flatten().filter_map(|dir| private::warning(dir)).collect()
}

fn faults(config: &Config) -> Vec<String> {
    let mut faults = Vec::from_iter(sides(config).iter().flatten().flat_map(Side::faults));
    let mut add = |fault: &dyn Display| faults.push(fault.to_string());
    _ = prepare::check_access(&config.data_dir).inspect_err(|it| add(it));
    config.jwt.as_ref().and_then(|jwt| Jwt::load(jwt).err()).inspect(|it| add(it));
    match DataDir::identity(&OsVfs, &config.data_dir) {
        Err(error) => add(&error),
        Ok(Some(stored)) if stored.name != config.name && config.initial_cluster.len() > 1 => {
            add(&format_args!(
                "data dir {} belongs to member {:?}: correct --name or --data-dir",
                config.data_dir.display(),
                stored.name
            ))
        }
        Ok(Some(_)) => _ = refuse_false_founder(&OsVfs, &config.data_dir).inspect_err(|it| add(it)),
        Ok(None) => _ = config.bootstrap_error.as_ref().inspect(|it| add(it)),
    }
    for output in &config.log.outputs {
        if let LogOutput::File(file) = output
            && (prepare::check_access(&file.with_file_name(".")).is_err() && !file.exists()
                || !file.with_file_name(".").is_dir())
        {
            add(&format_args!(
                "log file {}: its folder is missing or not writable",
                file.display()
            ));
        }
    }
    faults
}
