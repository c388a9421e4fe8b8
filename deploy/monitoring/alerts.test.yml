# promtool test rules deploy/monitoring/alerts.test.yml
#
# The alerts that the staged night does not fire, and their real waiting periods. The series have one sample a minute.
rule_files: [alerts.yml]
tests:
  - name: nothing is scraped
    interval: 1m
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="HoldfastNotScraped"}', value: 1}]

  - name: a job that fails or is missed is reported, unless a retry succeeds
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="holdfast", instance="a"}', values: 1x60}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="cut-off"}', values: 0x60}
      - {series: 'holdfast_job_failing{job="holdfast", instance="a", name="broken"}', values: 1x60}
      - {series: 'holdfast_job_failing{job="holdfast", instance="cut-off", name="broken"}', values: 0x60}
      - {series: 'holdfast_job_failing{job="holdfast", instance="a", name="retried"}', values: 0x9 1x12 0x40}
      - {series: 'holdfast_job_last_success_timestamp_seconds{job="holdfast", instance="a", name="retried"}', values: 0+60x60}
      - {series: 'holdfast_job_max_age_seconds{job="holdfast", instance="a", name="retried"}', values: 1800x60}
      - {series: 'holdfast_job_last_success_timestamp_seconds{job="holdfast", instance="a", name="missed"}', values: 60x60}
      - {series: 'holdfast_job_max_age_seconds{job="holdfast", instance="a", name="missed"}', values: 1800x60}
      - {series: 'holdfast_job_last_success_timestamp_seconds{job="holdfast", instance="a", name="ahead"}', values: 99999x60}
      - {series: 'holdfast_job_max_age_seconds{job="holdfast", instance="a", name="ahead"}', values: 1800x60}
      - {series: 'holdfast_job_last_success_timestamp_seconds{job="holdfast", instance="a", name="new"}', values: 0x70}
      - {series: 'holdfast_job_expected_since_timestamp_seconds{job="holdfast", instance="a", name="new"}', values: 900x70}
      - {series: 'holdfast_job_max_age_seconds{job="holdfast", instance="a", name="new"}', values: 1800x70}
      - {series: 'holdfast_job_expected_since_timestamp_seconds{job="holdfast", instance="a", name="retried"}', values: 0x60}
      - {series: 'holdfast_jobs_unwatched{job="holdfast", instance="a"}', values: 2x60}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", name!=""})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastJobFailed", name="broken"}', value: 1}
          - {labels: '{alertname="HoldfastJobMissed", name="ahead"}', value: 1}
      - expr: count by (name) (ALERTS{alertstate="firing", alertname="HoldfastJobMissed"})
        eval_time: 50m
        exp_samples: [{labels: '{name="missed"}', value: 1}, {labels: '{name="ahead"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing", name="new"} or ALERTS{alertname="HoldfastJobsUnwatched"})
        eval_time: 62m
        exp_samples:
          - {labels: '{alertname="HoldfastJobMissed"}', value: 1}
          - {labels: '{alertname="HoldfastJobsUnwatched"}', value: 1}

  # No member has a leader in minute 70, and all scrapes fail in minute 72. The faults end in minute 80.
  - name: only the end of its fault resolves an alert
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="a"}', values: 1x71 0 1x20}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="a"}', values: 1x69 0 1 stale 1x20}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="b"}', values: 0x79 1x13}
      - {series: 'holdfast_job_failing{job="holdfast", instance="a", name="n"}', values: 1x71 stale 1x6 0x13}
      - {series: 'holdfast_job_failing{job="holdfast", instance="a", name="sound"}', values: 0x71 stale 0x20}
      - {series: 'holdfast_job_failing{job="holdfast", instance="b", name="n"}', values: 0x93}
      - {series: 'holdfast_job_failing{job="holdfast", instance="b", name="sound"}', values: 1x79 0x13}
      - {series: 'holdfast_job_last_success_timestamp_seconds{job="holdfast", instance="a", name="n"}', values: 1x71 stale 1x6 4800x13}
      - {series: 'holdfast_job_max_age_seconds{job="holdfast", instance="a", name="n"}', values: 600x71 stale 600x20}
      - {series: 'holdfast_lock_oldest_blocked_seconds{job="holdfast", instance="a"}', values: 999x71 stale 999x6 0x13}
      - {series: 'holdfast_jobs_unwatched{job="holdfast", instance="a"}', values: 1x71 stale 1x6 0x13}
      - {series: 'holdfast_drift{job="holdfast", instance="a", kind="unreachable"}', values: 1x71 stale 1x6 0x13}
      - {series: 'holdfast_disk_free_bytes{job="holdfast", instance="a"}', values: 5e8x71 stale 5e8x6 5e9x13}
      - {series: 'holdfast_cluster_backup_age_seconds{job="holdfast", instance="a"}', values: 1e5x71 stale 1e5x6 0x13}
      - {series: 'holdfast_certificate_expiry_timestamp_seconds{job="holdfast", instance="a"}', values: 1e5x71 stale 1e5x6 1e8x13}
      - {series: 'holdfast_certificate_expires_soon{job="holdfast", instance="a"}', values: 1x71 stale 1x6 0x13}
    promql_expr_test:
      - expr: sum by (alertname, name) (count_over_time(ALERTS{alertstate="firing"}[9m30s]))
        eval_time: 79m
        exp_samples:
          - {value: 10, labels: '{alertname="HoldfastJobFailed", name="n"}'}
          - {value: 10, labels: '{alertname="HoldfastJobMissed", name="n"}'}
          - {value: 10, labels: '{alertname="HoldfastLockStuck"}'}
          - {value: 10, labels: '{alertname="HoldfastMemberCutOff"}'}
          - {value: 10, labels: '{alertname="HoldfastJobsUnwatched"}'}
          - {value: 10, labels: '{alertname="HoldfastSettingsDrift"}'}
          - {value: 10, labels: '{alertname="HoldfastDiskNearlyFull"}'}
          - {value: 10, labels: '{alertname="HoldfastNoRecentBackup"}'}
          - {value: 10, labels: '{alertname="HoldfastCertificateExpiresSoon"}'}
      - {expr: ALERTS, eval_time: 80m, exp_samples: []}

  - name: an outage keeps an alert until its cluster is no longer scraped
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="a"}', values: 1x50 stale}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="a"}', values: 1x19 0x30 stale}
      - {series: 'holdfast_job_failing{job="holdfast", instance="a", name="n"}', values: 1x50 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {value: 1, labels: '{alertname="HoldfastJobFailed"}'}
          - {value: 1, labels: '{alertname="HoldfastNoQuorum"}'}
      - {expr: 'ALERTS{alertname="HoldfastJobFailed"}', eval_time: 51m, exp_samples: []}

  - name: each fault is reported for its member or cluster alone
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="a"}', values: 1x70}
      - {series: 'up{job="holdfast", instance="b"}', values: 1x70}
      - {series: 'up{job="holdfast", namespace="dark", instance="a"}', values: 0x70}
      - {series: 'etcd_network_active_peers{job="holdfast", instance="a", Remote="c"}', values: 0x70}
      - {series: 'etcd_network_active_peers{job="holdfast", instance="a", Remote="b"}', values: 1x70}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="a"}', values: 1x70}
      - {series: 'etcd_server_has_leader{job="holdfast", instance="b"}', values: 0x70}
      - {series: 'etcd_server_has_leader{job="etcd", instance="e"}', values: 0x70}
      - {series: 'holdfast_lock_oldest_blocked_seconds{job="holdfast", instance="a"}', values: 0x70}
      - {series: 'holdfast_lock_oldest_blocked_seconds{job="holdfast", instance="b"}', values: 5000x70}
      - {series: 'etcd_server_proposals_applied_total{job="holdfast", instance="a"}', values: 0+1000x70}
      - {series: 'etcd_server_proposals_applied_total{job="holdfast", instance="b"}', values: 0x70}
      - {series: 'etcd_server_leader_changes_seen_total{job="holdfast", instance="a"}', values: 0+1x70}
      - {series: 'holdfast_writes_rejected_total{job="holdfast", instance="a"}', values: 0+1x70}
      - {series: 'holdfast_writes_waiting{job="holdfast", instance="b"}', values: 7x70}
      - {series: 'holdfast_alarm{job="holdfast", instance="a", alarm="CORRUPT", member_id="c"}', values: 1x70}
      - {series: 'holdfast_locks_lost_total{job="holdfast", instance="a", cause="forced"}', values: 0+1x70}
      - {series: 'holdfast_fences_refused_total{job="holdfast", instance="a"}', values: 0+1x70}
      - {series: 'holdfast_disk_free_bytes{job="holdfast", instance="a"}', values: 500000000x70}
      - {series: 'holdfast_disk_free_bytes{job="holdfast", instance="b"}', values: 1000x70}
      - {series: 'holdfast_disk_low{job="holdfast", instance="b"}', values: 1x70}
      - {series: 'holdfast_disk_stalls_total{job="holdfast", instance="a"}', values: 0+1x70}
      - {series: 'holdfast_disk_stalled{job="holdfast", instance="b"}', values: 1x70}
      - {series: 'holdfast_state_rewrites_total{job="holdfast", instance="a"}', values: 0x30 1x40}
      - {series: 'holdfast_storage_repairs_total{job="holdfast", instance="a", part="state"}', values: 0x30 1x40}
      - {series: 'holdfast_storage_repairs_total{job="holdfast", instance="b", part="log"}', values: 0x30 1x40}
      - {series: 'holdfast_storage_at_risk{job="holdfast", instance="a"}', values: 0x59 1x10}
      - {series: 'holdfast_storage_at_risk{job="holdfast", instance="b"}', values: 1x70}
      - {series: 'holdfast_storage_check_age_seconds{job="holdfast", instance="a"}', values: 45000x70}
      - {series: 'holdfast_storage_check_age_seconds{job="holdfast", instance="b"}', values: 100000x70}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="holdfast", instance="a", le="0.128"}', values: 0+90x70}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="holdfast", instance="a", le="+Inf"}', values: 0+99x70}
      - {series: 'holdfast_tls_files_refused{job="holdfast", instance="b"}', values: 1x70}
      - {series: 'holdfast_cluster_backup_age_seconds{job="holdfast", instance="a"}', values: 100000x70}
      - {series: 'holdfast_certificate_expiry_timestamp_seconds{job="holdfast", instance="a"}', values: 86400x70}
      - {series: 'holdfast_certificate_expires_soon{job="holdfast", instance="a"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname, namespace, instance, Remote) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {value: 1, labels: '{alertname="HoldfastMemberDown", Remote="c"}'}
          - {value: 1, labels: '{alertname="HoldfastMemberDown", namespace="dark", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastNoQuorum", namespace="dark"}'}
          - {value: 1, labels: '{alertname="HoldfastMemberCutOff", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastMemberBehind", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastLeaderChangesOften"}'}
          - {value: 1, labels: '{alertname="HoldfastOverloaded", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastOverloaded", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastMembersDiverged"}'}
          - {value: 1, labels: '{alertname="HoldfastStaleWriter"}'}
          - {value: 1, labels: '{alertname="HoldfastDiskNearlyFull", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastDiskFull", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastDiskStalls", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastDiskStalls", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastStateRewritten", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastFilesRepaired", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastStorageAtRisk", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastStorageCheckOverdue", instance="b"}'}
          - {value: 1, labels: '{alertname="HoldfastDiskSlow", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastNoRecentBackup"}'}
          - {value: 1, labels: '{alertname="HoldfastCertificateExpiresSoon", instance="a"}'}
          - {value: 1, labels: '{alertname="HoldfastCertificateRefused", instance="b"}'}

  - name: the sessions must fit without the largest member
    interval: 1m
    input_series:
      - {series: 'holdfast_sessions{job="holdfast", namespace="tight", instance="a"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="tight", instance="a"}', values: 900x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="tight", instance="b"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="tight", instance="b"}', values: 150x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="tight", instance="c"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="tight", instance="c"}', values: 149x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="fits", instance="a"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="fits", instance="a"}', values: 900x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="fits", instance="b"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="fits", instance="b"}', values: 150x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="fits", instance="c"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="fits", instance="c"}', values: 150x6}
      - {series: 'holdfast_sessions{job="holdfast", namespace="alone", instance="a"}', values: 100x6}
      - {series: 'holdfast_session_capacity{job="holdfast", namespace="alone", instance="a"}', values: 900x6}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="HoldfastNoRoomForSessions", namespace="tight"}', value: 1}]

  - name: drift is reported unless it is only an outdated list
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="a"}', values: 1x20}
      - {series: 'holdfast_drift{job="holdfast", instance="a", kind="logins_off"}', values: 1x20}
      - {series: 'holdfast_drift{job="holdfast", instance="a", kind="initial_cluster"}', values: 1x20}
      - {series: 'holdfast_drift{job="holdfast", instance="a", kind="unreachable"}', values: 1x20}
      - {series: 'holdfast_drift{job="holdfast", instance="a", kind="peer_urls"}', values: 0x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, kind) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="HoldfastLoginsOff"}'}
          - {value: 1, labels: '{alertname="HoldfastSettingsDrift", kind="unreachable"}'}

  - name: a certificate that ends the scrapes raises its own alert
    interval: 1m
    input_series:
      - {series: 'up{job="holdfast", instance="a"}', values: 1 1 0x20}
      - {series: 'holdfast_certificate_expiry_timestamp_seconds{job="holdfast", instance="a"}', values: 90 90 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="HoldfastCertificateExpired"}', value: 1}]
