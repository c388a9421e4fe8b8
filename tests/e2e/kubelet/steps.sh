# Progress, checks and bounded waits.
# shellcheck shell=bash

step() { echo "--- $(date +%T) $*"; }

fail() {
    echo "failed: $*" >&2
    exit 1
}

# prints TEXT COMMAND...: whether the command succeeds and prints this text. If it prints another, shows the difference.
prints() {
    local output
    output=$("${@:2}") || return
    diff --unified --label expected --label "${*:2}" <(echo "$1") <(echo "$output")
}

# within SECONDS COMMAND...: repeats the command until it succeeds, or fails with its last output.
within() {
    local deadline=$((SECONDS + $1)) output
    until output=$("${@:2}" 2>&1); do
        ((SECONDS < deadline)) || fail "no success within $1 s: ${*:2}"$'\n'"$output"
        sleep 1
    done
}
