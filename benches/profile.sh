#!/usr/bin/env bash
# Shows where an operation costs CPU time and context switches: for each thread of the leader and of both followers.
#
#   HOLDFAST_BIN=target/optimized/holdfast benches/profile.sh put --clients 64 --leader
#
# The arguments are those of `holdfast bench`.
#
#   TOTAL      the number of operations                                 (100000)
#   PERF_DATA  also record the members with `perf` into this file       (none)
set -euo pipefail

source "$(dirname "$0")/cluster.sh"
start_cluster "$holdfast_bin"
total=${TOTAL:-100000}
bench=("$holdfast_bin" bench "$@" --endpoints "$endpoints" --warmup 0)

metric() { curl --silent "${clients[$1]}/metrics" | awk -v name="$2" '$1 == name { print $2 }'; }

# A line for each thread: SIGN, role, name, nanoseconds on a CPU, times that it got one, syncs of the log.
counters() {
    local member role task
    for member in 0 1 2; do
        role=followers
        [ "$(metric "$member" etcd_server_is_leader)" = 0 ] || role=leader
        for task in /proc/"${pids[$member]}"/task/*; do
            echo "$1 $role $(tr ' ' - <"$task/comm") $(cut -d ' ' -f 1,3 "$task/schedstat") 0"
        done
        echo "$1 $role - 0 0 $(metric "$member" etcd_disk_wal_fsync_duration_seconds_count)"
    done
}

# Creates the keys, and lets the cluster version rise.
"${bench[@]}" --duration 3 >/dev/null
record=()
[ -z "${PERF_DATA:-}" ] || record=(perf record --quiet --output "$PERF_DATA" --pid "$(IFS=,; echo "${pids[*]}")" --)
counters -1 >"$work_dir/counters"
"${record[@]}" "${bench[@]}" --total "$total"
counters 1 >>"$work_dir/counters"

echo
echo "| members | thread | CPU µs per operation | context switches per operation |"
echo "| --- | --- | --: | --: |"
awk -v total="$total" '
    { thread = $2 " | " $3; ns[thread] += $1 * $4; switches[thread] += $1 * $5; syncs += $1 * $6 }
    END {
        for (thread in ns) if (ns[thread] / total >= 50)
            printf "| %s | %.1f | %.3f |\n", thread, ns[thread] / total / 1000, switches[thread] / total | "sort -r"
        close("sort -r")
        printf "\nSyncs of the log per operation and member: %.3f\n", syncs / 3 / total
    }' "$work_dir/counters"
