# Alerts for Prometheus. List this file in `rule_files`, or make it the `spec` of a PrometheusRule.
#
# Scrape every member, in a job whose name contains "holdfast". Clusters differ by `job` or `namespace`.
# `critical` means that clients are refused. `runbook` is the section of the manual that says what to do.
#
# An alert that loses its series for one scrape is resolved, and must wait for its `for` again. So an alert that reads only
# members with a leader keeps its state, from `ALERTS`, while there is none. Slow alerts bridge a restart with `last_over_time`.
groups:
  - name: holdfast-members
    rules:
      - alert: HoldfastNotScraped
        expr: absent(up{job=~".*holdfast.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus scrapes no job whose name contains "holdfast", so it cannot report a failure.
          runbook: docs/recovery.md#a-member-is-down

      # A Pod that cannot be scheduled is no target at all, so the other members report it.
      - alert: HoldfastMemberDown
        expr: |
          up{job=~".*holdfast.*"} == 0
          or (
            max by (job, namespace, Remote) (etcd_network_active_peers{job=~".*holdfast.*"}) == 0
            unless on (job, namespace) up == 0
          )
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Member {{ or $labels.instance $labels.Remote }} of {{ $labels.job }} does not respond.
          runbook: docs/recovery.md#a-member-is-down

      - alert: HoldfastNoQuorum
        expr: |
          max by (job, namespace) (etcd_server_has_leader{job=~".*holdfast.*"}) == 0
          or (
            max by (job, namespace) (up{job=~".*holdfast.*"}) == 0
            unless on (job, namespace) (
              last_over_time(holdfast_certificate_expiry_timestamp_seconds[1d]) < time()
              and on (job, namespace, instance) up == 0
            )
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No member of {{ $labels.job }} has a leader. No lock can be taken and no write succeeds.
          runbook: docs/recovery.md#no-quorum

      - alert: HoldfastMemberCutOff
        expr: |
          etcd_server_has_leader{job=~".*holdfast.*"} == 0
          and on (job, namespace) max_over_time(etcd_server_has_leader[2m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has no leader, although other members have one.
          runbook: docs/recovery.md#no-quorum

      - alert: HoldfastMemberBehind
        expr: |
          etcd_server_proposals_applied_total{job=~".*holdfast.*"}
          < on (job, namespace) group_left
          max by (job, namespace) (etcd_server_proposals_applied_total offset 5m)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} lacks entries that others applied more than 5 minutes ago.
          runbook: docs/recovery.md#a-member-far-behind

      # An upgrade of five members can move the leadership five times.
      - alert: HoldfastLeaderChangesOften
        expr: max by (job, namespace) (increase(etcd_server_leader_changes_seen_total{job=~".*holdfast.*"}[15m])) > 6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} changed {{ printf "%.0f" $value }} times in 15 minutes.
          runbook: docs/recovery.md#overload

      - alert: HoldfastOverloaded
        expr: increase(holdfast_writes_rejected_total[5m]) > 0 or min_over_time(holdfast_writes_waiting[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Clients write more through {{ $labels.instance }} than the cluster can serve.
          runbook: docs/recovery.md#overload

      # All sessions must fit without the largest member. Learners have no capacity.
      - alert: HoldfastNoRoomForSessions
        expr: |
          sum by (job, namespace) (holdfast_sessions and holdfast_session_capacity)
          - sum by (job, namespace) (holdfast_session_capacity)
          + max by (job, namespace) (holdfast_session_capacity) > 0
          and count by (job, namespace) (holdfast_session_capacity > 0) >= 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: If a member of {{ $labels.job }} fails, the others lack capacity for {{ $value }} sessions.
          runbook: docs/recovery.md#no-room-for-sessions

      - alert: HoldfastMembersDiverged
        expr: max by (job, namespace, member_id) (holdfast_alarm{alarm="CORRUPT"}) == 1
        labels: {severity: critical}
        annotations:
          summary: The alarm CORRUPT is raised for member {{ $labels.member_id }} of {{ $labels.job }}.
          runbook: docs/recovery.md#diverged-members

      - alert: HoldfastLoginsOff
        expr: max by (job, namespace) (holdfast_drift{kind="logins_off"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Authentication was turned off in {{ $labels.job }}. Anyone can take and release its locks.
          runbook: docs/recovery.md#drift

      # An outdated initial-cluster does no harm at a restart.
      - alert: HoldfastSettingsDrift
        expr: last_over_time(holdfast_drift{kind!~"logins_off|initial_cluster"}[5m]) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} reports drift ({{ $labels.kind }}). A restart can cause an outage.
          runbook: docs/recovery.md#drift

  - name: holdfast-locks
    rules:
      # A release by force is an operator's decision.
      - alert: HoldfastLockLost
        expr: sum by (job, namespace, prefix, cause) (increase(holdfast_locks_lost_total{cause!="forced"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A client of {{ $labels.job }} lost its lock ({{ $labels.cause }}). `holdfast locks losses` names both.
          runbook: docs/recovery.md#lost-and-stuck-locks

      # The standbys of elections and of jobs that run once do not count.
      - alert: HoldfastLockStuck
        expr: |
          max by (job, namespace, prefix) (
            holdfast_lock_oldest_blocked_seconds and on (job, namespace, instance) etcd_server_has_leader == 1
          ) > 900
          or max by (job, namespace, prefix) (ALERTS{alertname="HoldfastLockStuck"} and on (job, namespace) up)
          unless on (job, namespace) etcd_server_has_leader == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            A client of {{ $labels.job }} has waited {{ if gt $value 1.0 }}{{ humanizeDuration $value }}{{ else }}long{{ end }}
            for a lock. `holdfast locks waits` names its holder, which may hang.
          runbook: docs/recovery.md#lost-and-stuck-locks

      - alert: HoldfastStaleWriter
        expr: sum by (job, namespace) (increase(holdfast_fences_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            A client of {{ $labels.job }} tried to write after it had lost its lock, and was refused. `holdfast locks losses`
            names both.
          runbook: docs/recovery.md#lost-and-stuck-locks

  - name: holdfast-storage
    rules:
      # History that the cluster compacts by itself does not count.
      - alert: HoldfastStoreNearlyFull
        expr: max by (job, namespace) (holdfast_store_needed_bytes / holdfast_store_limit_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The data of {{ $labels.job }} needs {{ humanizePercentage $value }} of its limit.
          runbook: docs/recovery.md#full-store

      - alert: HoldfastStoreFull
        expr: max by (job, namespace) (holdfast_alarm{alarm="NOSPACE"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The alarm NOSPACE is raised in {{ $labels.job }}. No key can be written, and locks have at most a small reserve.
          runbook: docs/recovery.md#full-store

      - alert: HoldfastDiskNearlyFull
        expr: last_over_time(holdfast_disk_free_bytes[5m]) < 1024 * 1024 * 1024 unless holdfast_disk_low == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has {{ humanize1024 $value }}B left on its disk.
          runbook: docs/recovery.md#full-disk

      - alert: HoldfastDiskFull
        expr: holdfast_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Member {{ $labels.instance }} has almost no free disk space, and stops serving below 128 MiB. Unless a majority
            has free space, the cluster refuses writes other than locks.
          runbook: docs/recovery.md#full-disk

      - alert: HoldfastDiskStalls
        expr: holdfast_disk_stalled == 1 or increase(holdfast_disk_stalls_total[30m]) > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The disk of member {{ $labels.instance }} hangs, or did so repeatedly.
          runbook: docs/recovery.md#stalled-disk

      - alert: HoldfastStateRewritten
        expr: increase(holdfast_state_rewrites_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has rewritten its state after damage or a failure of its engine. Check its disk.
          runbook: docs/recovery.md#damaged-state

      - alert: HoldfastFilesRepaired
        expr: increase(holdfast_storage_repairs_total{part!="state"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has found damage in its {{ $labels.part }} files. Check its disk.
          runbook: docs/recovery.md#damaged-state

      # A repair of a large state takes minutes.
      - alert: HoldfastStorageAtRisk
        expr: holdfast_storage_at_risk == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} cannot read or repair its files. Do not restart it, and run `holdfast verify`.
          runbook: docs/recovery.md#damaged-state

      - alert: HoldfastStorageCheckOverdue
        expr: holdfast_storage_check_age_seconds > 25 * 3600
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} has not found its files intact in the last 25 hours. Run `holdfast verify`.
          runbook: docs/recovery.md#damaged-state

      - alert: HoldfastDiskSlow
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*holdfast.*"}[5m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: One in a hundred syncs of member {{ $labels.instance }} takes {{ humanizeDuration $value }} or more.
          runbook: docs/recovery.md#stalled-disk

      # The age is infinite if there has never been a backup.
      - alert: HoldfastNoRecentBackup
        expr: min by (job, namespace) (last_over_time(holdfast_cluster_backup_age_seconds[5m])) > 25 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: No snapshot of {{ $labels.job }} was saved in the last 25 hours.
          runbook: docs/recovery.md#missing-backups

  # For the jobs that have a maximum age, as from `holdfast lock --max-age`. A member without a leader may have old records.
  - name: holdfast-jobs
    rules:
      # The waiting period should exceed the retry pause.
      - alert: HoldfastJobFailed
        expr: |
          min by (job, namespace, name) (
            holdfast_job_failing and on (job, namespace, instance) etcd_server_has_leader == 1
          ) == 1
          or max by (job, namespace, name) (ALERTS{alertname="HoldfastJobFailed"} and on (job, namespace) up)
          unless on (job, namespace) etcd_server_has_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The latest run of {{ $labels.name }} has failed, and no attempt has followed.
          runbook: docs/recovery.md#failed-and-missed-jobs

      # Until its first success, a job's age counts from when it stated the maximum. Without `abs`, a success that is
      # dated far ahead would hide every missed run until then.
      - alert: HoldfastJobMissed
        expr: |
          min by (job, namespace, name) (
            abs(time() - (
              holdfast_job_last_success_timestamp_seconds > 0
              or holdfast_job_expected_since_timestamp_seconds
              or holdfast_job_last_success_timestamp_seconds
            )) - holdfast_job_max_age_seconds
            and on (job, namespace, instance) etcd_server_has_leader == 1
          ) > 0
          or max by (job, namespace, name) (ALERTS{alertname="HoldfastJobMissed"} and on (job, namespace) up)
          unless on (job, namespace) etcd_server_has_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The job {{ $labels.name }} has no recent success.
          runbook: docs/recovery.md#failed-and-missed-jobs

      - alert: HoldfastJobsUnwatched
        expr: min by (job, namespace) (last_over_time(holdfast_jobs_unwatched[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value }} jobs of {{ $labels.job }} have no alerts, because over 1,000 state a maximum age or theirs is
            unreadable. Retire old ones with `holdfast runs NAME --set-max-age none`.
          runbook: docs/recovery.md#failed-and-missed-jobs

  - name: holdfast-certificates
    rules:
      - alert: HoldfastCertificateExpiresSoon
        expr: |
          last_over_time(holdfast_certificate_expiry_timestamp_seconds[5m]) - time() > 0
          and last_over_time(holdfast_certificate_expires_soon[5m]) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of member {{ $labels.instance }} expires in {{ humanizeDuration $value }}."
          runbook: docs/recovery.md#expired-certificates

      # A scrape through TLS fails once the certificate has expired, so the last known end counts too.
      - alert: HoldfastCertificateExpired
        expr: |
          holdfast_certificate_expiry_timestamp_seconds < time()
          or (
            last_over_time(holdfast_certificate_expiry_timestamp_seconds[1d]) < time()
            and on (job, namespace, instance) up == 0
          )
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} of member {{ $labels.instance }} has expired. New connections fail."
          runbook: docs/recovery.md#expired-certificates

      - alert: HoldfastCertificateRefused
        expr: holdfast_tls_files_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.instance }} does not use its new TLS files. It may fail at its next start.
          runbook: docs/recovery.md#expired-certificates
