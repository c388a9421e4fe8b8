//! Translates the flags into the settings of the layers below.

use std::time::Duration;

use crate::config::{Config, InitialClusterState, member_id};
use holdfast_node::{Settings, Sizes};
use holdfast_raft::replica::{Identity, Limits};
use holdfast_raft::types::PeerNode;

/// The settings of the member, without those that depend on its machine.
pub fn settings(config: &Config) -> Settings {
    let ids = config.initial_member_ids();
    let members = config.initial_cluster.iter().zip(ids);
    Settings {
        identity: Identity {
            cluster_id: config.cluster_id(),
            member_id: config.member_id(),
            name: config.name.clone(),
        },
        data_dir: config.data_dir.clone(),
        initial_members: members
            .map(|((name, peer_urls), id)| {
                (id.0, PeerNode { name: name.clone(), peer_urls: peer_urls.clone() })
            })
            .collect(),
        founder_id: Box::new({
            let token = config.initial_cluster_token.clone();
            move |peer_urls| member_id(peer_urls, &token)
        }),
        joins: config.initial_cluster_state == InitialClusterState::Existing,
        accepts_outdated_list: config.founded_mark.is_some(),
        founders_wait: config.founders_wait,
        bootstrap_error: config.bootstrap_error.as_ref().map(ToString::to_string),
        change_rules: config.change_rules,
        client_urls: config.advertise_client_urls.clone(),
        heartbeat_interval: config.heartbeat_interval,
        election_range_ms: config.raft_election_range_ms(),
        snapshot_count: config.snapshot_count,
        auto_compaction: config.auto_compaction,
        compact_when_full: config.compact_when_full,
        slow_apply: config.slow_apply,
        limits: Limits {
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            min_lease_ttl_seconds: config.min_lease_ttl_seconds(),
            call_timeout: Duration::from_secs(5) + 2 * config.election_timeout,
            election_timeout: config.election_timeout,
            quota_bytes: config.quota_bytes,
            memory_bytes: None,
            process_bytes: None,
            total_bytes: None,
        },
        auth: config.auth.clone(),
        sizes: Sizes::default(),
        avoids_leading: config.avoids_leading,
        root_password_hash: config.root_password_hash.clone(),
        holds_version: config.holds_version,
        lock_prefixes: config.lock_prefixes.clone(),
    }
}
