#!/usr/bin/env bash
# What three members cost that have nothing to do: CPU and memory, without and with a lease. A table in Markdown.
#
#   HOLDFAST_BIN=target/release/holdfast benches/idle.sh
#
#   ETCDCTL_BIN  grants the lease; without it that row is left out
#   SECONDS_EACH  how long each row is measured                        (30)
set -euo pipefail

source "$(dirname "$0")/cluster.sh"
start_cluster "$holdfast_bin"
seconds=${SECONDS_EACH:-30}

# The time that all threads of the members have run, in ns, and how often they went to sleep.
used() {
    local pid
    for pid in "${pids[@]}"; do
        cat /proc/"$pid"/task/*/schedstat | awk '{ ns += $1 } END { printf "%.0f ", ns }'
        cat /proc/"$pid"/task/*/status | awk '/^voluntary/ { n += $2 } END { print n }'
    done | awk '{ ns += $1; n += $2 } END { printf "%.0f %.0f\n", ns, n }'
}

row() {
    local before after resident
    before=$(used)
    sleep "$seconds"
    after=$(used)
    resident=$(for pid in "${pids[@]}"; do awk '/^VmRSS/ { print $2 }' /proc/"$pid"/status; done | sort -n | tail -n 1)
    awk -v row="$1" -v before="$before" -v after="$after" -v seconds="$seconds" -v kib="$resident" 'BEGIN {
        split(before, b, " "); split(after, a, " ")
        printf "| %s | %.2f | %.0f | %.0f |\n", row, (a[1] - b[1]) / seconds / 1e7, (a[2] - b[2]) / seconds, kib / 1024
    }'
}

sleep 20

echo "| three members | CPU, % of one core | wake-ups a second | memory of the largest, MiB |"
echo "| --- | --: | --: | --: |"
row "without clients"
if [ -n "${ETCDCTL_BIN:-}" ]; then
    "$ETCDCTL_BIN" --endpoints "${clients[0]}" lease grant 3600 >/dev/null
    row "with a lease"
fi
