#!/usr/bin/env bash
# Lock cycles per second of the Go client on three members, beside etcd's concurrency.Mutex. A table in Markdown.
#
#   HOLDFAST_BIN=target/release/holdfast benches/go.sh
#
#   ETCD_GOPATH   has etcd's client, from Debian's golang-etcd-server-dev; without it those rows are left out
#                                                                      (/usr/share/gocode)
#   ETCD_BIN      adds a row for etcd's client on etcd
#   SECONDS_EACH  how long each cell is measured                       (10)
set -euo pipefail

benches=$(realpath "$(dirname "$0")")
source "$benches/cluster.sh"
etcd_gopath=${ETCD_GOPATH:-/usr/share/gocode}

go build -C "$benches/../clients/go" -o "$work_dir/holdfast" "$benches"/go/{measure,holdfast}.go
if [ -d "$etcd_gopath/src/go.etcd.io/etcd" ]; then
    GO111MODULE=off GOPATH=$etcd_gopath go build -o "$work_dir/etcd" "$benches"/go/{measure,etcd}.go
fi

# row TITLE CLIENT SERVER
row() {
    start_cluster "$3"
    printf '| %s |' "$1"
    "$work_dir/$2" "$endpoints" "${SECONDS_EACH:-10}"
    harness end
}

echo '| | 1 goroutine | 64 goroutines, a lock each | 64 goroutines, one lock |'
echo '| --- | --- | --- | --- |'
row "Holdfast's client" holdfast "$holdfast_bin"
if [ -x "$work_dir/etcd" ]; then
    row "etcd's client on Holdfast" etcd "$holdfast_bin"
    [ -z "${ETCD_BIN:-}" ] || row "etcd's client on etcd" etcd "$ETCD_BIN"
fi
