#!/usr/bin/env bash
# Compares holdfast with etcd: three members of each on this machine, the same generator, the
# cases in turn on both, the medians of several rounds as a Markdown table.
#
#   ETCD_BIN=path/to/etcd HOLDFAST_BIN=target/release/holdfast benches/compare.sh
#
#   ETCD_BIN      the etcd to compare with                                   (required)
#   HOLDFAST_BIN  the holdfast binary; it is also the load generator         (required)
#   DURATION      seconds of each measurement                                (5)
#   WARMUP        seconds under load before each measurement                 (1)
#   ROUNDS        how often each case is measured on each of the two         (3)
#   WORK_DIR      where logs and results stay; data is always removed        (a temporary folder)
#   BENCH_BIN     another binary as load generator                           (HOLDFAST_BIN)
#   BENCH_FLAGS   further flags of `bench`, such as "--connections 64"       (none)
#   GROUPS_WANTED which groups of cases, separated by spaces; see below      (kv)
#
# A group begins with two fresh clusters, that of etcd and that of Holdfast. Both run until its end,
# and the order changes from round to round, so that other load on the machine affects both alike.
# Members and generator share the machine: the table says which of the two needs less for the same
# work here, not what either reaches on machines of its own.

set -euo pipefail

etcd_bin=${ETCD_BIN:?set ETCD_BIN to the etcd binary}
source "$(dirname "$0")/cluster.sh"
bench_bin=${BENCH_BIN:-$holdfast_bin}
duration=${DURATION:-5}
warmup=${WARMUP:-1}
rounds=${ROUNDS:-3}
read -r -a bench_flags <<<"${BENCH_FLAGS:-}"

# One line for each row of the table: its group, its title, then the arguments of `bench`.
all_cases=(
    "kv|put, 64 clients|put --clients 64"
    "kv|put, 1,000 clients|put --clients 1000"
    "kv|put, 1 client|put --clients 1 --leader"
    "kv|range, 64 clients|range --clients 64"
    "kv|range-serializable, 64 clients|range-serializable --clients 64"
    "kv|lock, 64 names, 64 clients|lock --clients 64 --names 64"
    "watch|watch, 1,000 watchers on one key|watch --clients 1000"
    "watch|watch on a prefix, 64 writers|watch-prefix --clients 64"
    "catch-up|catch-up of 100,000 events|catch-up --clients 1 --key-space 100000"
    "reads|page of 1,000 of 100,000 keys, 16 clients|page --clients 16 --key-space 100000"
    "reads|count over 100,000 keys, 16 clients|count --clients 16 --key-space 100000"
    "leases|keep-alive of 1,000 leases through followers|keep-alive --clients 1000 --followers"
    "leases|lease grant, 64 clients|lease-grant --clients 64"
    "leases|lease grant, 10 keys, revoke, 64 clients|lease-cycle --clients 64"
    "ends|1,000 leases that end together|lease-end --clients 1000"
    "ends|the same beside 10,000 others|lease-end --clients 1000 --others 10000"
    "locks|lock, 1 client|lock --clients 1 --leader"
    "locks|lock, 64 names, 64 clients|lock --clients 64 --names 64"
    "locks|campaign, 1 client|campaign --clients 1 --leader"
    "locks|campaign, 64 names, 64 clients|campaign --clients 64 --names 64"
    "locks|proclaim, 64 clients|proclaim --clients 64"
    "locks|observe, 100 observers|observe --clients 100"
    "queues|lock, one name, 2 clients|lock --clients 2 --names 1"
    "queues|lock, one name, 10 clients|lock --clients 10 --names 1"
    "queues|lock, one name, 100 clients|lock --clients 100 --names 1 --timeout 120"
    "queues|lock, one name, 1,000 clients|lock --clients 1000 --names 1 --timeout 120"
    "queues|campaign, one name, 2 clients|campaign --clients 2 --names 1"
    "queues|campaign, one name, 10 clients|campaign --clients 10 --names 1"
    "queues|campaign, one name, 100 clients|campaign --clients 100 --names 1 --timeout 120"
    "queues-10k|lock, one name, 10,000 clients|lock --clients 10000 --names 1 --timeout 600"
    "txn|transaction of 10 puts, 64 clients|txn10 --clients 64"
    "size-10k|put, 64 clients, 10,000 keys|put --clients 64 --key-space 10000"
    "size-100k|put, 64 clients, 100,000 keys|put --clients 64 --key-space 100000"
    "size-1m|put, 64 clients, 1,000,000 keys|put --clients 64 --key-space 1000000"
)
read -r -a groups <<<"${GROUPS_WANTED:-kv}"

for binary in "$etcd_bin" "$holdfast_bin" "$bench_bin"; do
    [[ -x $binary ]] || { echo "compare: $binary is not an executable file" >&2; exit 1; }
done

results=${WORK_DIR:-$work_dir}
declare -A endpoints_of pids_of logs_of

# start NAME BINARY
start() {
    start_cluster "$2" "\"cluster\": \"$1\""
    endpoints_of[$1]=$endpoints pids_of[$1]=${pids[0]},${pids[1]},${pids[2]} logs_of[$1]=$(dirname "${logs[0]}")
}

# end NAME: keeps the logs.
end() {
    mkdir -p "$results/$group/$1"
    cp "${logs_of[$1]}"/*.log "$results/$group/$1"
    harness end "\"cluster\": \"$1\""
}

# measure CLUSTER CASE_NUMBER: one line of JSON, appended to the results of both.
measure() {
    local cluster=$1 number=$2 arguments
    read -r -a arguments <<<"${all_cases[$number]##*|}"
    "$bench_bin" bench "${arguments[@]}" ${bench_flags[@]+"${bench_flags[@]}"} \
        --value-size 256 --duration "$duration" --warmup "$warmup" --json \
        --endpoints "${endpoints_of[$cluster]}" --pids "${pids_of[$cluster]}" \
        >>"$results/$cluster.$number.json"
}

title() {
    local rest=${all_cases[$1]#*|}
    echo "${rest%%|*}"
}

# median CLUSTER CASE_NUMBER FIELD
median() {
    sed -n "s/.*\"$3\":\([0-9][0-9.eE+-]*\).*/\1/p" "$results/$1.$2.json" | sort -g |
        awk '{ all[NR] = $1 }
             END { if (NR) printf "%.9g", NR % 2 ? all[(NR + 1) / 2] : (all[NR / 2] + all[NR / 2 + 1]) / 2 }'
}

# column CASE_NUMBER FIELD FORMAT: "etcd | holdfast | holdfast divided by etcd"
column() {
    awk -v etcd="$(median etcd "$1" "$2")" -v holdfast="$(median holdfast "$1" "$2")" \
        -v format="$3" 'BEGIN {
            ratio = etcd > 0 ? sprintf("%.2f", holdfast / etcd) : "-"
            printf format " | " format " | **%s**", etcd, holdfast, ratio
        }'
}

# plain CLUSTER CASE_NUMBER FIELD FORMAT
plain() {
    local value
    value=$(median "$1" "$2" "$3")
    # shellcheck disable=SC2059
    printf "$4" "${value:-0}"
}

errors() {
    sed -n 's/.*"errors":\([0-9]*\),.*/\1/p' "$results/$1.$2.json" | awk '{ sum += $1 } END { print sum + 0 }'
}

# More than the members of both take in any group.
most_touched_mib=16384

# On a virtual machine memory that was never used takes several times as long at its first touch, which
# would count for the cluster whose state grows fastest.
touch_memory() {
    local free_mib room_mib
    free_mib=$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)
    room_mib=$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1) || return 0
    local mib=$((free_mib - 2048 < room_mib ? free_mib - 2048 : room_mib))
    mib=$((mib < most_touched_mib ? mib : most_touched_mib))
    ((mib > 0)) || return 0
    echo "touching $mib MiB of memory" >&2
    head -c "${mib}M" /dev/zero >"/dev/shm/compare-$$" || true
    rm -f "/dev/shm/compare-$$"
}
touch_memory

for group in "${groups[@]}"; do
    numbers=()
    for number in "${!all_cases[@]}"; do
        if [[ ${all_cases[$number]%%|*} == "$group" ]]; then numbers+=("$number"); fi
    done
    ((${#numbers[@]})) || { echo "compare: there is no group $group" >&2; exit 1; }
    rm -rf -- "${results:?}/$group"
    mkdir -p "$results/$group"
    for number in "${numbers[@]}"; do rm -f "$results"/{etcd,holdfast}."$number".json; done
    start etcd "$etcd_bin"
    start holdfast "$holdfast_bin"
    for ((round = 0; round < rounds; round++)); do
        for number in "${numbers[@]}"; do
            echo "round $((round + 1)) of $rounds: $(title "$number")" >&2
            if ((round % 2 == 0)); then order=(etcd holdfast); else order=(holdfast etcd); fi
            for cluster in "${order[@]}"; do
                # A run without a single success must not cost the other cases: its row shows it.
                measure "$cluster" "$number" || echo "compare: $cluster failed" >&2
            done
        done
    done
    end etcd
    end holdfast
done

echo "Three members each, 256 B values, medians of $rounds rounds of $duration s. E: etcd, H: holdfast."
echo
echo "| case | op/s E | H | H/E | p50 ms E | H | H/E | p99 ms E | H | H/E | CPU s per 1,000 E | H | H/E | generator's E | H | errors E | H |"
echo "| --- | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: | --: |"
for number in "${!all_cases[@]}"; do
    [[ " ${groups[*]} " == *" ${all_cases[$number]%%|*} "* ]] || continue
    echo "| $(title "$number")" \
        "| $(column "$number" ops_per_second %.0f)" \
        "| $(column "$number" p50_ms %.2f)" \
        "| $(column "$number" p99_ms %.2f)" \
        "| $(column "$number" cpu_seconds_per_1000 %.4f)" \
        "| $(plain etcd "$number" client_cpu_seconds_per_1000 %.4f)" \
        "| $(plain holdfast "$number" client_cpu_seconds_per_1000 %.4f)" \
        "| $(errors etcd "$number") | $(errors holdfast "$number") |"
done
echo
for number in "${!all_cases[@]}"; do
    [[ " ${groups[*]} " == *" ${all_cases[$number]%%|*} "* ]] || continue
    [[ ${all_cases[$number]##*|} == *"--names 1"* ]] || continue
    echo "- $(title "$number"): hand-over p50 E $(plain etcd "$number" hand_over_p50_ms %.2f) ms," \
        "H $(plain holdfast "$number" hand_over_p50_ms %.2f) ms;" \
        "p99 E $(plain etcd "$number" hand_over_p99_ms %.2f) ms," \
        "H $(plain holdfast "$number" hand_over_p99_ms %.2f) ms."
done
for number in "${!all_cases[@]}"; do
    [[ " ${groups[*]} " == *" ${all_cases[$number]%%|*} "* ]] || continue
    [[ ${all_cases[$number]##*|} == watch-prefix* ]] || continue
    echo "$(title "$number"): p99 from a write's answer to its event" \
        "E $(plain etcd "$number" lag_after_answer_p99_ms %.2f) ms," \
        "H $(plain holdfast "$number" lag_after_answer_p99_ms %.2f) ms."
done
