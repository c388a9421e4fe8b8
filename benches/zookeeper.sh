#!/usr/bin/env bash
# Compares three members of Holdfast with three servers of ZooKeeper, in turn, with a connection for each client.
#
#   HOLDFAST_BIN=target/release/holdfast benches/zookeeper.sh
#
#   CLASSPATH  ZooKeeper and its libraries                    (Debian's package zookeeper)
#   DURATION   seconds of each measurement                    (3)
#   BASE_PORT  the first of ZooKeeper's nine ports            (24890)
set -euo pipefail

source "$(dirname "$0")/cluster.sh"
start_cluster "$holdfast_bin"
base_port=${BASE_PORT:-24890}
export CLASSPATH=${CLASSPATH:-/usr/share/java/zookeeper.jar}
duration=${DURATION:-3}
generator=$work_dir/generator
rustc --edition 2024 -O -o "$generator" "$(dirname "$0")/zookeeper.rs"

for id in 1 2 3; do
    dir=$work_dir/zookeeper$id
    mkdir "$dir"
    echo "$id" >"$dir/myid"
    printf '%s\n' tickTime=2000 initLimit=10 syncLimit=5 maxClientCnxns=0 admin.enableServer=false "dataDir=$dir" \
        clientPortAddress=127.0.0.1 "clientPort=$((base_port + id - 1))" >"$dir/zoo.cfg"
    for other in 1 2 3; do
        echo "server.$other=127.0.0.1:$((base_port + 2 + other)):$((base_port + 5 + other))"
    done >>"$dir/zoo.cfg"
    java org.apache.zookeeper.server.quorum.QuorumPeerMain "$dir/zoo.cfg" >"$dir/log" 2>&1 &
    other_pids+=($!)
done

# Sets `servers`, with the leader first: a lone client uses that one.
find_leader() {
    local port mode
    servers=()
    for port in "$base_port" $((base_port + 1)) $((base_port + 2)); do
        mode=$(exec 2>/dev/null 3<>"/dev/tcp/127.0.0.1/$port" && echo srvr >&3 && timeout 2 grep Mode <&3) || return
        case $mode in
            *leader) servers=("127.0.0.1:$port" "${servers[@]}") ;;
            *) servers+=("127.0.0.1:$port") ;;
        esac
    done
}
for _ in {1..60}; do find_leader && break || sleep 1; done
find_leader || { echo "ZooKeeper does not start:" >&2; cat "$dir/log" >&2; exit 1; }
# For Java's compiler.
"$generator" put 64 30 "${servers[@]}" >/dev/null
"$generator" lock 10 15 "${servers[@]}" >/dev/null

# row TITLE CASE CLIENTS [FLAG...]: the medians of three rounds.
row() {
    local title=$1 case=$2 count=$3 theirs=() ours=()
    shift 3
    for _ in 1 2 3; do
        theirs+=("$("$generator" "${case#session-}" "$count" "$duration" "${servers[@]}")")
        ours+=("$("$holdfast_bin" bench "$case" --clients "$count" --connections "$count" "$@" --json \
            --endpoints "$endpoints" --duration "$duration" | sed 's/.*"ops_per_second":\([0-9]*\).*/\1/')")
    done
    awk -v title="$title" -v theirs="$(median "${theirs[@]}")" -v ours="$(median "${ours[@]}")" \
        'BEGIN { printf "| %s | %d | %d | %.1f x |\n", title, theirs, ours, ours / theirs }'
}
median() { printf '%s\n' "$@" | sort -n | sed -n 2p; }

echo "| case | op/s ZooKeeper | Holdfast | ratio |"
echo "| --- | --: | --: | --: |"
row "put, 1 client" put 1 --leader
row "put, 64 clients" put 64
row "one lock, 10 waiters, a session each" session-lock 10 --names 1
