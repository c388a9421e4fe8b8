# The record of the stages that have passed, which a later run omits. Sourced by .ci/run, in its checkout.
#
# A pass holds for the same tier, inputs, compiler and settings. Its file has the lines that the stage has left out.
# shellcheck shell=bash disable=SC2154 # tiers.sh sets `inputs`, and .ci/run `tier_of`.

# inputs_hash KIND: a hash of the compiler's version and of these files:
#
#   manual   all
#   code     all but the manual.
#   rust     the code without the clients in other languages and their tests
inputs_hash() {
    local -a omitted=()
    [ "$1" = manual ] || omitted+=(':!docs' ':!*.md')
    [ "$1" != rust ] || omitted+=(':!clients/'{go,http,java,node,python} ':!tests/'{clients,ui})
    {
        rustc --version
        git ls-files --stage -- . "${omitted[@]}"
    } | sha256sum | cut -c 1-16
}

# A hash of all from which the optimized programs are built. Profile-guided optimization makes another program each time,
# so a corrected test must not replace the one that other stages have passed.
program_hash() {
    {
        rustc --version
        git ls-files --stage -- '*Cargo.*' .cargo build.rs proto src clients/rust/src \
            'deploy/build-*' 'deploy/train*' tests/assertions.toml
        declare -f build_asserting build_shipped
    } | sha256sum | cut -c 1-16
}

# A hash of the variables that scale or seed a test. Their names are found where stages and tests read them.
settings_hash() {
    local names
    names=$(grep -rhoE '\$\{[A-Z_]+:|(size|var)\("[A-Z_]+"' .ci/stages.sh tests | grep -oE '[A-Z_]+' | paste -s -d '|')
    env | sed -nE "/^($names|ETCD|HOLDFAST_\w+)=/p" | sort | sha256sum | cut -c 1-8
}
settings=$(settings_hash)

# pass_of STAGE: the file that exists if the stage has passed.
pass_of() { echo "$CARGO_TARGET_DIR/passed/${tier_of[$1]}-$1-$(inputs_hash "${inputs[$1]}")-$settings"; }

# record_pass STAGE LOG: unless it had a fresh seed, or a busy machine has left deadlines unjudged.
record_pass() {
    if [ "${tier_of[$1]}" = search ] || grep -q '^ *left out: .*the machine was busy' "$2"; then return; fi
    mkdir -p "$CARGO_TARGET_DIR/passed"
    sed -n '/^ *left out: /p' "$2" > "$(pass_of "$1")"
}

# forget_passes TIER: removes those of its stages, whatever their inputs were.
forget_passes() { rm -f "$CARGO_TARGET_DIR/passed/$1"-*; }
