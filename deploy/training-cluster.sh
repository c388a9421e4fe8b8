# Sourced by deploy/train. It starts tests/support/harness, which removes all members when the script ends.
# Reads HARNESS_BIN, without which cargo builds the harness.
# shellcheck shell=bash disable=SC2034 # The caller reads the variables.

coproc HARNESS {
    [ -z "${HARNESS_BIN:-}" ] || exec "$HARNESS_BIN"
    cd "$(dirname "${BASH_SOURCE[0]}")" && exec cargo run --locked --package holdfast-harness
}
harness_pid=$HARNESS_PID
# Bash hides the descriptors of a coprocess from subshells, but not their copies.
exec {harness_replies}<&"${HARNESS[0]}" {harness_requests}>&"${HARNESS[1]}"
trap 'kill "$harness_pid" 2>/dev/null || true; wait' EXIT
trap 'exit 130' INT TERM

# harness DO [FIELDS]: one request, as in `harness kill '"member": 0'`. Sets reply, and from it the array clients.
harness() {
    echo "{\"do\": \"$1\"${2:+, $2}}" >&"$harness_requests"
    read -r reply <&"$harness_replies" || reply='{"error": "the harness has ended"}'
    if [[ $reply == '{"error"'* ]]; then
        echo "$1: $reply" >&2
        exit 1
    fi
    mapfile -t clients < <(reply_list endpoints)
}

reply_list() { sed -n "s/.*\"$1\":\[\([^]]*\)\].*/\1/p" <<<"$reply" | tr -d '"' | tr , '\n'; }

# reply_field NAME: a number or a text of the reply.
reply_field() { sed -nE "s/.*\"$1\":\"?([^\",}]*).*/\1/p" <<< "$reply"; }

# start_cluster PROGRAM [FIELDS]: three members that serve. Also sets endpoints, their client URLs with commas.
start_cluster() {
    harness start "\"members\": 3, \"program\": \"$1\"${2:+, $2}"
    endpoints=${clients[0]},${clients[1]},${clients[2]}
}
