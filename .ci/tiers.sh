# The tiers, and how a stage learns its own. Sourced by .ci/run.
# shellcheck shell=bash disable=SC2034,SC2154 # .ci/run reads the tables, and sets `tier` for each stage.

tiers=(gate full release search)
# The most minutes that the budgets of a tier's stages may add up to. The stages of a search run side by side.
declare -A limits=([gate]=20 [full]=60 [release]=120)

stages=()
declare -A budgets=() inputs=() descriptions=()

# stage NAME GATE FULL RELEASE SEARCH INPUTS DESCRIPTION: lists the function stage_NAME, with its minutes in each tier.
stage() {
    local name=$1 tier
    stages+=("$name")
    inputs[$name]=$6 descriptions[$name]=$7
    for tier in "${tiers[@]}"; do
        shift
        [ "$1" = - ] || budgets["$tier $name"]=$1
    done
}

# Reads the arguments of `stage` from each line of its input.
read_stages() {
    local name gate full release search kind description
    while read -r name gate full release search kind description; do
        stage "$name" "$gate" "$full" "$release" "$search" "$kind" "$description"
    done
}

has_stage() { [ -n "${budgets["$1 $2"]:-}" ]; }

# budget_of TIER: the sum for its stages.
budget_of() {
    local name sum=0
    for name in "${stages[@]}"; do
        sum=$((sum + ${budgets["$1 $name"]:-0}))
    done
    echo "$sum"
}

# in_tier TIER...: whether the running stage is in one of these.
in_tier() { [[ " $* " == *" $tier "* ]]; }

# by_tier GATE FULL RELEASE SEARCH: prints the one for the running stage.
by_tier() {
    local each
    for each in "${tiers[@]}"; do
        [ "$each" != "$tier" ] || echo "$1"
        shift
    done
}
