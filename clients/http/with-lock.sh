#!/bin/bash
# Runs a command under a lock, with only bash and curl: with-lock.sh NAME COMMAND...
# It exits with 75 if the lock is busy, with 1 if it cannot ask for it, with 74 after losing it, and otherwise as the
# command does. Its variables are HOLDFAST_URL, HOLDFAST_LOGIN (NAME:PASSWORD), and TTL and WAIT in seconds.
# For TLS, name the file of the authority in CURL_CA_BUNDLE.
#
# Prefer `holdfast lock`. This example uses one member, and kills the command at the first renewal that fails. It cannot
# stop a process that leaves the command's process group, or any if the subshell that renews gets SIGKILL. It does not
# notice a suspension of the machine. The command inherits HOLDFAST_LOGIN, unless it begins with `env -u HOLDFAST_LOGIN`.
set -u
url=${HOLDFAST_URL:-http://127.0.0.1:2379} ttl=${TTL:-60} wait=${WAIT:-30} login=${HOLDFAST_LOGIN:-}
((ttl >= 4)) || { echo "TTL must be at least 4" >&2 && exit 2; }
name=${1//\\/\\\\} login=${login//\\/\\\\}
# On a command line, other users could read the password and the handle.
settings=${login:+"user = \"${login//\"/\\\"}\""}

# call VERB SECONDS BODY
call() {
    local body=${3//\\/\\\\}
    curl --config - --fail-with-body --silent --show-error --max-time "$2" "$url/v1/locks/$1" \
        <<< "$settings"$'\n'"json = \"${body//\"/\\\"}\""
}
renew() { call renew $((ttl / 4)) "$handle" > /dev/null; }

# A line break would end the body in curl's settings.
[[ $name == *$'\n'* ]] && echo "the name must not have a line break" >&2 && exit 1
grant=$(call acquire $((wait + 10)) "{\"name\": \"${name//\"/\\\"}\", \"ttl_seconds\": $ttl, \"wait_seconds\": $wait}") || {
    echo "$grant" >&2
    [[ $grant =~ \"error\":\ *\"busy\" ]] && exit 75
    exit 1
}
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
    # The reader of errors may have ended with the wrapper, and the job must still be killed.
    trap '' PIPE
    trap 'kill -USR1 $$ 2> /dev/null; kill -KILL -- -$job' EXIT
    while sleep $((ttl / 4)) && kill -0 $$ 2> /dev/null && renew; do :; done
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
