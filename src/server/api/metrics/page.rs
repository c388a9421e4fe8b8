//! `/metrics`: counters and state of this member, with etcd's names.
//!
//! Dashboards and alerts for etcd work unchanged. Metrics that have no equivalent here are omitted, such as
//! those of bbolt and the Go runtime.

use tonic::Status;

use holdfast_base::metrics::{Counter, Kind, Page};
use holdfast_base::sync::locked;
use holdfast_fairness::budget::Budget;
use holdfast_lock::QueueServices;
use holdfast_node::Certificates;
use holdfast_node::{CertificateExpiry, ChangeFailure, Drift, Node, StoragePart};
use holdfast_raft::replica::disk_space::DiskSpace;

use holdfast_etcd_api::send_times::SendTimes;
use holdfast_etcd_api::timings::Timings;
use holdfast_etcd_api::version::{ETCD_VERSION, cluster_version};
use holdfast_grpc::call_metrics::CallMetrics;
use holdfast_raft::traffic::PeerTraffic;

/// Formats all metrics with their current values.
pub fn page(
    queues: &QueueServices,
    calls: &CallMetrics,
    timings: &Timings,
    send_times: &SendTimes,
) -> String {
    let node = queues.node.as_ref();
    let mut page = Page::default();
    let status = node.status();
    server(&mut page, node, &status);
    store(&mut page, node, calls, &status);
    leases(&mut page, node);
    let name = "holdfast_server_made_leases_total";
    let help = "Leases that the server created for Lock or Campaign calls without a lease.";
    page.counter(name, help, queues.server_leases.created());
    super::locks::write(&mut page, node);
    certificates(&mut page, node);
    drift(&mut page, node);
    backups(&mut page, node);
    disk(&mut page, node);
    client_budget(&mut page, node.memory_guard.client_budget());
    peers(&mut page, node);
    calls.write(&mut page);
    calls.write_requests(&mut page);
    timings.write(&mut page);
    send_times.write(&mut page);
    page.process();
    page.into_text()
}

/// The metrics of a member that has not loaded its data yet.
pub(crate) fn starting_page() -> String {
    let mut page = Page::default();
    has_leader(&mut page, false);
    page.process();
    page.into_text()
}

fn client_budget(page: &mut Page, budget: &Budget) {
    let help = "Memory that connections, calls, watches, requests and unread responses may take.";
    page.gauge("holdfast_client_memory_limit_bytes", help, budget.limit_bytes());
    let help = "Memory that counts against that limit.";
    page.gauge("holdfast_client_memory_used_bytes", help, budget.used_bytes());
    let help = "Calls that wait for memory for a large message.";
    page.gauge("holdfast_client_memory_waiting_calls", help, budget.waiting_calls());
    let help = "Calls and watches that were refused for lack of memory.";
    page.counter("holdfast_client_memory_refusals_total", help, budget.refused_calls.get());
    let help = "Connections that were closed to free memory or file descriptors.";
    let closed = budget.closed_connections.get();
    page.counter("holdfast_client_memory_closed_connections_total", help, closed);
}

fn has_leader(page: &mut Page, has_leader: bool) {
    page.gauge("etcd_server_has_leader", "Whether there is a leader.", u8::from(has_leader));
}

fn server(page: &mut Page, node: &Node, status: &holdfast_node::Status) {
    let meters = node.replica.meters();
    has_leader(page, status.leader.is_some());
    let is_leader = status.leader == Some(node.identity().member_id);
    page.gauge("etcd_server_is_leader", "Whether this member leads.", u8::from(is_leader));
    let is_learner = u8::from(status.is_learner);
    page.gauge("etcd_server_is_learner", "Whether this member is a learner.", is_learner);
    let changes = meters.leader_changes.get();
    page.counter("etcd_server_leader_changes_seen_total", "Leader changes seen.", changes);
    let name = "etcd_server_proposals_committed_total";
    let committed_index = node.committed_index().max(status.applied_index);
    page.gauge(name, "Index of the newest entry known to be committed.", committed_index);
    let name = "etcd_server_proposals_applied_total";
    page.gauge(name, "Index of the newest entry applied.", status.applied_index);
    let name = "etcd_server_proposals_pending";
    page.gauge(name, "Proposals that wait for their outcome.", node.router.calls.count());
    let name = "holdfast_writes_waiting";
    let waiting = node.write_limit.writes_waiting();
    page.gauge(name, "Writes queued because too many are in flight.", waiting);
    let name = "holdfast_writes_rejected_total";
    let help = "Writes rejected because they would have waited too long.";
    page.counter(name, help, meters.writes_rejected.get());
    let counters = [
        ("etcd_server_proposals_failed_total", "Proposals that failed.", &meters.proposals_failed),
        ("etcd_server_slow_apply_total", "Entries that were slow to apply.", &meters.slow_applies),
        (
            "etcd_server_slow_read_indexes_total",
            "Rounds of linearizable reads that were slow to be confirmed.",
            &meters.slow_reads,
        ),
        (
            "etcd_server_read_indexes_failed_total",
            "Linearizable reads that no leader confirmed in time.",
            &meters.reads_failed,
        ),
        ("etcd_server_health_success", "Health checks passed.", &meters.health_successes),
        ("etcd_server_health_failures", "Health checks failed.", &meters.health_failures),
    ];
    write_counters(page, &counters);
    let name = "etcd_server_learner_promote_successes";
    let help = "Learners promoted while this member was the leader.";
    page.counter(name, help, meters.promotions.get());
    let name = "etcd_server_learner_promote_failures";
    let help = "Promotions that this member has refused as the leader.";
    let mut family = page.family(name, Kind::COUNTER, help);
    for (refusal, count) in node.members.refused_promotions() {
        let reason = Status::from(ChangeFailure::from(refusal));
        family.sample(&[("Reason", reason.message())], count);
    }
    let name = "etcd_server_apply_duration_seconds";
    let mut family = page.family(name, Kind::HISTOGRAM, "Time to apply an entry, by operation.");
    for (operation, times) in meters.apply_times.all() {
        family.attempts(&[("version", "v3"), ("op", operation)], times);
    }
    let name = "etcd_server_snapshot_apply_in_progress_total";
    let help = "Snapshots from the leader that are being installed.";
    page.gauge(name, help, meters.installing.get());
    let counts = &node.leadership.failover.counts;
    let name = "holdfast_leader_gone_total";
    let help = "Leader failures detected before the election timeout.";
    page.counter(name, help, counts.dead_leaders.get());
    let help = "Log lines that were dropped because their output was blocked or failed.";
    page.counter(
        "holdfast_log_lines_dropped_total",
        help,
        holdfast_base::metrics::DROPPED_LOG_LINES.get(),
    );
    let id = node.identity().member_id.to_string();
    info_gauge(page, "etcd_server_id", "This member's id.", ("server_id", &id));
    let label = ("server_version", ETCD_VERSION);
    info_gauge(page, "etcd_server_version", "The API's version.", label);
    let release = node.upgrade.support().release.to_string();
    info_gauge(page, "holdfast_build_info", "The release of this member.", ("version", &release));
    let name = "holdfast_cluster_version";
    let help = "The cluster version, which all members support. It rises after an upgrade.";
    page.gauge(name, help, node.replica.cluster_version().number);
    let label = ("cluster_version", cluster_version());
    info_gauge(page, "etcd_cluster_version", "The cluster's version.", label);
}

fn store(page: &mut Page, node: &Node, calls: &CallMetrics, status: &holdfast_node::Status) {
    let meters = node.replica.meters();
    let name = "etcd_mvcc_db_total_size_in_bytes";
    let help = "Size of the state: the larger of bytes on disk and bytes in use.";
    page.gauge(name, help, status.db_size_bytes);
    let name = "etcd_mvcc_db_total_size_in_use_in_bytes";
    let help = "Bytes used by keys, history and leases. The quota applies to this size.";
    page.gauge(name, help, status.db_size_in_use_bytes);
    let name = "etcd_server_quota_backend_bytes";
    page.gauge(name, "The quota; zero for none.", status.quota_bytes.unwrap_or(0));
    let size = node.compactor.store_size();
    page.gauge("holdfast_store_live_bytes", "Bytes in use without any history.", size.live_bytes);
    let help = "Bytes in use that this member cannot free by itself.";
    page.gauge("holdfast_store_needed_bytes", help, size.needed_bytes());
    if let Some(limit_bytes) = node.memory_guard.expected_limit_bytes() {
        let help = "The quota, or the size at which this member expects its memory to be full if that is less.";
        page.gauge("holdfast_store_limit_bytes", help, limit_bytes);
    }
    let help = "Whether this member compacts before history fills the store.";
    page.gauge("holdfast_compact_when_full", help, u8::from(size.compacts));
    let help = "Compactions that this member proposed to free space.";
    page.counter("holdfast_space_compactions_total", help, meters.space_compactions.get());
    let help = "Whether this member is removing compacted history.";
    page.gauge("holdfast_removing_history", help, meters.removing_history.get());
    let name = "holdfast_state_disk_bytes";
    page.gauge(name, "Compressed size of the state on disk.", node.replica.writer.size_bytes());
    let help = "1 for each alarm that is raised, with the member it was raised for.";
    let mut family = page.family("holdfast_alarm", Kind::GAUGE, help);
    for alarm in node.alarms() {
        let name = alarm.kind.name();
        family.sample(&[("alarm", name), ("member_id", &alarm.member.to_string())], 1);
    }
    let (name, disk) = ("holdfast_disk_free_bytes", node.replica.disk());
    page.gauge(name, "Free space on the data directory's disk.", disk.free_bytes);
    let name = "holdfast_disk_low";
    let low = u8::from(disk.room < DiskSpace::Enough);
    page.gauge(name, "Whether this member's disk is nearly full.", low);
    let name = "etcd_mvcc_db_open_read_transactions";
    let help = "Reads, snapshots and backups that keep compacted history in memory.";
    page.gauge(name, help, node.replica.machine().history_pins());
    let kv_calls = |method| calls.succeeded_calls("etcdserverpb.KV", method);
    let ranges = meters.ranges.get() + kv_calls("Range") + kv_calls("RangeStream");
    page.counter("etcd_mvcc_range_total", "Ranges read.", ranges);
    let counters = [
        ("etcd_mvcc_put_total", "Puts applied.", &meters.puts),
        ("etcd_mvcc_delete_total", "Deletes applied.", &meters.deletes),
        ("etcd_mvcc_txn_total", "Transactions of several operations applied.", &meters.txns),
    ];
    write_counters(page, &counters);

    let (store, keys) = (&node.replica.store, node.replica.machine().live_keys());
    page.gauge("etcd_debugging_mvcc_current_revision", "The store's revision.", store.revision());
    let name = "etcd_debugging_mvcc_compact_revision";
    page.gauge(name, "The revision of the last compaction.", store.compacted());
    page.gauge("etcd_debugging_mvcc_keys_total", "Keys in the store.", keys);
    let watches = node.hub().stats();
    page.gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams.", watches.streams);
    page.gauge("etcd_debugging_mvcc_watcher_total", "Watches.", watches.watchers);
    let name = "etcd_debugging_mvcc_slow_watcher_total";
    page.gauge(name, "Watches that are behind.", watches.slow_watchers);
    let name = "etcd_debugging_mvcc_pending_events_total";
    page.gauge(name, "Events waiting to be sent to watch streams.", watches.pending_events);
    let name = "etcd_debugging_mvcc_events_total";
    page.counter(name, "Events handed to streams.", watches.events);
}

fn leases(page: &mut Page, node: &Node) {
    let meters = node.replica.meters();
    let counters = [
        ("etcd_debugging_lease_granted_total", "Leases granted.", &meters.leases_granted),
        ("etcd_debugging_lease_revoked_total", "Leases ended.", &meters.leases_revoked),
        ("etcd_debugging_lease_renewed_total", "Leases renewed.", &meters.leases_renewed),
        ("etcd_debugging_server_lease_expired_total", "Leases expired.", &meters.leases_expired),
    ];
    write_counters(page, &counters);
}

fn certificates(page: &mut Page, node: &Node) {
    let (Certificates { expiries, has_refused_files }, now) =
        (locked(&node.certificates).clone(), node.clock().wall_ms() / 1_000);
    let mut gauge = |name, help, value: &dyn Fn(&CertificateExpiry) -> u64| {
        let mut family = page.family(name, Kind::GAUGE, help);
        for it in &expiries {
            family.sample(&[("file", &it.file), ("subject", &it.subject)], value(it));
        }
    };
    let help = "When a certificate in use expires.";
    gauge("holdfast_certificate_expiry_timestamp_seconds", help, &|it| it.expires_at);
    let help = "Whether a certificate in use has expired or nears its end.";
    gauge("holdfast_certificate_expires_soon", help, &|it| u64::from(now >= it.warn_at));
    let help = "Whether new TLS files are not used because they have faults.";
    page.gauge("holdfast_tls_files_refused", help, u8::from(has_refused_files));
}

fn drift(page: &mut Page, node: &Node) {
    let found = node.drift.drift();
    let help = "Whether this member's settings do not fit its cluster.";
    let mut family = page.family("holdfast_drift", Kind::GAUGE, help);
    for kind in Drift::KINDS {
        family.sample(&[("kind", kind)], u8::from(found.iter().any(|it| it.kind() == kind)));
    }
}

fn backups(page: &mut Page, node: &Node) {
    let (last, now) = (node.last_backup(), node.clock().wall_ms() / 1_000);
    let help = "When this member last sent a whole snapshot as a backup; zero for never.";
    page.gauge("holdfast_last_snapshot_timestamp_seconds", help, last.unwrap_or(0));
    let age =
        |last: Option<u64>| last.map_or(f64::INFINITY, |last| now.saturating_sub(last) as f64);
    let help = "Time since this member last sent a backup; infinite for never.";
    page.gauge("holdfast_backup_age_seconds", help, age(last));
    let help = "Time since the last backup through any member; infinite for never.";
    page.gauge("holdfast_cluster_backup_age_seconds", help, age(node.last_backup_of_cluster()));
}

fn disk(page: &mut Page, node: &Node) {
    let meters = node.replica.meters();
    let name = "etcd_disk_wal_write_bytes_total";
    page.gauge(name, "Bytes written into the log.", meters.log_bytes.get());
    let name = "etcd_disk_wal_fsync_duration_seconds";
    page.histogram(name, "Time to sync the raft log to disk.", &meters.log_sync);
    let name = "etcd_disk_backend_commit_duration_seconds";
    page.histogram(name, "Time to flush the state to disk.", &meters.state_flush);
    let name = "holdfast_disk_stalled";
    let help = "Whether the disk has made no progress for longer than an election takes.";
    page.gauge(name, help, u8::from(node.replica.disk_stalled()));
    let name = "holdfast_disk_stalls_total";
    let help = "Disk stalls detected. During a stall, this member gives up leadership.";
    page.counter(name, help, meters.disk_stalls.get());
    let name = "holdfast_state_rewrites_total";
    let help =
        "Rewrites of the state from memory, after damage or a failure of the storage engine.";
    page.counter(name, help, meters.engine_defects.get());
    let help = "Time since this member last found its files intact, in a check or at its start.";
    page.gauge("holdfast_storage_check_age_seconds", help, node.storage.age().as_secs());
    let help =
        "Whether this member's files are damaged or unreadable, so that it may not start again.";
    page.gauge("holdfast_storage_at_risk", help, u8::from(node.storage.problem().is_some()));
    let help = "Repairs of damage that a check has found.";
    let mut family = page.family("holdfast_storage_repairs_total", Kind::COUNTER, help);
    for part in StoragePart::ALL {
        family.sample(&[("part", part.name())], node.storage.repairs(part));
    }
}

fn peers(page: &mut Page, node: &Node) {
    let mut others = Vec::from_iter(node.replica.members().into_iter().map(|member| member.id));
    others.retain(|id| *id != node.identity().member_id);
    let me = node.identity().member_id.to_string();
    let mut family =
        page.family("etcd_network_known_peers", Kind::GAUGE, "1 for each other member.");
    for id in &others {
        family.sample(&[("Local", &me), ("Remote", &id.to_string())], 1);
    }
    let help = "Whether the other member responds to this one.";
    let mut family = page.family("etcd_network_active_peers", Kind::GAUGE, help);
    for id in &others {
        let is_active = node.pinger.contacts.since(*id).is_some();
        family.sample(&[("Local", &me), ("Remote", &id.to_string())], u8::from(is_active));
    }
    let peers = node.replica.traffic().all();
    let name = "etcd_server_heartbeat_send_failures_total";
    let late = node.replica.meters().late_heartbeats.get();
    page.counter(name, "Heartbeats that this member, as the leader, sent too late.", late);
    let mut counter = |name, label, help, count: fn(&PeerTraffic) -> &Counter| {
        let mut family = page.family(name, Kind::COUNTER, help);
        for (id, traffic) in &peers {
            family.sample(&[(label, &id.to_string())], count(traffic).get());
        }
    };
    let name = "etcd_network_peer_sent_bytes_total";
    counter(name, "To", "Bytes of messages to another member.", |it| &it.sent_bytes);
    let name = "etcd_network_peer_received_bytes_total";
    counter(name, "From", "Bytes of messages from another member.", |it| &it.received_bytes);
    let name = "etcd_network_peer_sent_failures_total";
    counter(name, "To", "Failed calls to another member.", |it| &it.sent_failures);
    let name = "etcd_network_peer_round_trip_time_seconds";
    let mut family = page.family(name, Kind::HISTOGRAM, "Round-trip time of heartbeats.");
    for (id, traffic) in &peers {
        family.histogram(&[("To", &id.to_string())], &traffic.round_trip);
    }
}

fn write_counters(page: &mut Page, counters: &[(&'static str, &str, &Counter)]) {
    for (name, help, counter) in counters {
        page.counter(name, help, counter.get());
    }
}

/// Adds an info metric: a gauge that is always 1 and carries its information in a label.
fn info_gauge(page: &mut Page, name: &'static str, help: &str, label: (&str, &str)) {
    page.family(name, Kind::GAUGE, help).sample(&[label], 1);
}
