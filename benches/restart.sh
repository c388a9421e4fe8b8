#!/usr/bin/env bash
# What a store of many keys costs: memory and disk of a member, and the time from a restart to the
# first linearizable read, for a follower and for all three. Three members on this machine, etcd
# first, then Holdfast; a table in Markdown.
#
#   ETCD_BIN=path/to/etcd HOLDFAST_BIN=target/release/holdfast benches/restart.sh
#
#   KEYS       how many, of 256 bytes each                           (1000000)
#   SETTLE     seconds without load before memory and disk are read  (40)
set -euo pipefail

etcd_bin=${ETCD_BIN:?set ETCD_BIN to the etcd binary}
keys=${KEYS:-1000000}
settle=${SETTLE:-40}
source "$(dirname "$0")/cluster.sh"

# Seconds until each of these members answers a linearizable read.
until_read() {
    local began=$EPOCHREALTIME member
    for member in "$@"; do
        until "$holdfast_bin" health --endpoints "${clients[$member]}" --timeout 1s >/dev/null 2>&1; do
            sleep 0.02
        done
    done
    awk -v from="$began" -v to="$EPOCHREALTIME" 'BEGIN { printf "%.2f", to - from }'
}

resident_mib() { awk '/VmRSS/ { printf "%.0f", $2 / 1024 }' "/proc/$1/status"; }

measure() {
    local name=$1 binary=$2 member
    start_cluster "$binary" "\"flags\": [\"--quota-backend-bytes=$((8 << 30))\"]"
    "$holdfast_bin" bench put --clients 64 --key-space "$keys" --total 64 --warmup 0 --timeout 60 \
        --endpoints "$endpoints" >&2
    sleep "$settle"
    local memory disk after one all
    member=$(leader)
    member=$(((member + 1) % 3))
    memory=$(resident_mib "${pids[$member]}")
    disk=$(du -sm "${data_dirs[$member]}" | cut -f1)
    harness kill "\"member\": $member"
    harness spawn "\"member\": $member"
    one=$(until_read "$member")
    sleep "$settle"
    after=$(resident_mib "${pids[$member]}")
    for member in 0 1 2; do harness kill "\"member\": $member"; done
    for member in 0 1 2; do harness spawn "\"member\": $member"; done
    all=$(until_read 0 1 2)
    harness end
    echo "| $name | $memory | $after | $disk | $one | $all |"
}

echo "| $keys keys of 256 B | memory MiB | after a restart | disk MiB | follower reads after s | all three after s |"
echo "| --- | --: | --: | --: | --: | --: |"
measure etcd "$etcd_bin"
measure holdfast "$holdfast_bin"
