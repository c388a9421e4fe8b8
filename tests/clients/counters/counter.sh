#!/bin/sh
# As counter.py, with the command. Each call is a new client, which may start at the failed member.
set -eu

now() { date +%s%3N; }

if [ $# = 1 ]; then
    granted=$(now)
    value=$(holdfast get "$1.count" --print-value-only)
    read=$(now)
    holdfast put "$1.count" $((value + 1)) --fence "$HOLDFAST_FENCE" > /dev/null
    echo "$((value + 1)) $ASKED $granted $read $(now)"
    exit
fi
while read -r name; do
    report=$(ASKED=$(now) holdfast lock "$name" -- sh "$0" "$name" < /dev/null)
    echo "$report $(now)"
done
