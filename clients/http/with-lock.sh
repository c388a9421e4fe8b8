#!/bin/bash
# Runs a command under a lock, with only bash and curl: with-lock.sh NAME COMMAND...
# It exits with 75 if the lock is busy, with 1 if it cannot ask for it, with 74 after losing it, and otherwise as the
# command does. Its variables are HOLDFAST_URL, HOLDFAST_LOGIN (NAME:PASSWORD), and TTL and WAIT in seconds.
# With HOLDFAST_PASSWORD_FILE, the login is only NAME, and that file is read again for each renewal.
# For TLS, name the file of the authority in CURL_CA_BUNDLE.
#
# Prefer `holdfast lock`. This example uses one member, and kills the command at the first renewal that fails. It cannot
# stop a process that leaves the command's process group, or any if the subshell that renews gets SIGKILL. It does not
# notice a suspension of the machine. The command inherits HOLDFAST_LOGIN, unless it begins with `env -u HOLDFAST_LOGIN`.
set -u
url=${HOLDFAST_URL:-http://127.0.0.1:2379} ttl=${TTL:-60} wait=${WAIT:-30} login=${HOLDFAST_LOGIN:-}
((ttl >= 4)) || { echo "TTL must be at least 4" >&2 && exit 2; }
name=${1//\\/\\\\} user=$login file=${HOLDFAST_PASSWORD_FILE:-}

# read_login SECONDS: sets newest, unless the file is missing, empty or slow.
read_login() {
    local line
    # The pipe gets a line break even if the file has none.
    IFS= read -r -t "$1" line < <(head -c 4096 -- "$file" && echo) || return
    line=${line#$'\xEF\xBB\xBF'}
    line=${line%$'\r'}
    [[ $line ]] && newest=$user:$line
}
newest=$login
[[ -z $file ]] || read_login 10 || { echo "put the password into the first line of $file" >&2 && exit 1; }
login=$newest

# send LOGIN VERB SECONDS BODY
send() {
    local secret=${1//\\/\\\\} body=${4//\\/\\\\}
    # On a command line, other users could read the password and the handle.
    local settings=${secret:+"user = \"${secret//\"/\\\"}\""}
    curl --config - --fail-with-body --silent --show-error --max-time "$3" "$url/v1/locks/$2" \
        <<< "$settings"$'\n'"json = \"${body//\"/\\\"}\""
}

# call VERB SECONDS BODY: a new password gets half of the time, and the last one that worked gets the rest.
call() {
    local seconds=$2
    [[ $file ]] && read_login 0.2
    if [[ $newest != "$login" ]]; then
        seconds=$(($2 / 2)).$(($2 % 2 * 5))
        send "$newest" "$1" "$seconds" "$3" && login=$newest && return
    fi
    send "$login" "$1" "$seconds" "$3"
}
renew() { call renew $((ttl / 4)) "$handle" > /dev/null; }

# A line break would end the body in curl's settings.
[[ $name == *$'\n'* ]] && echo "the name must not have a line break" >&2 && exit 1
grant=$(send "$login" acquire $((wait + 10)) "{\"name\": \"${name//\"/\\\"}\", \"ttl_seconds\": $ttl, \"wait_seconds\": $wait}") || {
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
# Two renewals and the pause between them take at most three quarters of the TTL, and 0.4 s for the file.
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
