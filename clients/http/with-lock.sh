#!/bin/bash
# Runs a command under a lock, with only bash and curl: with-lock.sh NAME COMMAND...
# It exits with 75 without the lock, with 74 after losing it, and otherwise as the command does.
set -u
url=${HOLDFAST_URL:-http://127.0.0.1:2379} ttl=${TTL:-60}
((ttl >= 4)) || { echo "TTL must be at least 4" >&2 && exit 2; }
name=${1//\\/\\\\}

# call VERB SECONDS BODY
call() { curl --fail --silent --show-error --max-time "$2" --json "$3" "$url/v1/locks/$1"; }
renew() { call renew $((ttl / 4)) "$handle" > /dev/null; }

grant=$(call acquire 40 "{\"name\": \"${name//\"/\\\"}\", \"ttl_seconds\": $ttl, \"wait_seconds\": 30}") || exit 75
[[ $grant =~ \"handle\":\ *\"[^\"]+\" ]] && handle="{${BASH_REMATCH[0]}}"
[[ $grant =~ \"token\":\ *([0-9]+) ]] && export HOLDFAST_TOKEN=${BASH_REMATCH[1]}
# The answer may have been slow, so the time counts from this renewal.
renew || exit 74

# The job and its keeper each get a process group, which one signal ends.
trap 'exit 74' USR1
set -m
"${@:2}" &
job=$!
# Two renewals and the pause between them take at most three quarters of the TTL.
(
    while sleep $((ttl / 4)) && kill -0 $$ && renew; do :; done
    kill -USR1 $$
    kill -KILL -- -$job
) &
keeper=$!
set +m
trap 'kill -KILL -- -$job -$keeper 2> /dev/null' EXIT

wait $job
code=$?
disown $keeper
kill -KILL -- -$job -$keeper 2> /dev/null
call release 5 "$handle" > /dev/null || exit 74
exit $code
