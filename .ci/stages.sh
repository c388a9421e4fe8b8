# The stages, in the order in which they run. Sourced by .ci/run.
#
# Each stage provides its own tools and builds, so it can run alone. A line of its output that begins with "left out: "
# is repeated at the end of the run.
# shellcheck shell=bash disable=SC2034 # .ci/run reads the tables.

stages=()
declare -A tiers=() descriptions=()
# With the first stage, the second one begins in the background. It uses the processors while tests wait. Nothing runs
# beside `faults`, which needs all processors to reach the load that makes a run valid.
declare -A beside=([test]=optimized [e2e]=simulation)

# stage TIER NAME DESCRIPTION: lists the function stage_NAME.
stage() {
    stages+=("$2")
    tiers[$2]=$1 descriptions[$2]=$3
}

# ignored PATH...: the name and the reason of each Rust test there that has the attribute `ignore`.
ignored() {
    grep --recursive --no-filename --include '*.rs' --after-context 3 '^ *#\[ignore' "$@" |
        awk -F '"' '/#\[ignore/ { reason = $2 } reason && sub(/.*fn /, "") { sub(/\(.*/, ""); print $0, reason; reason = "" }'
}

# ignored_as WORD PATH: a filter for the tests there whose reason begins with this word.
ignored_as() {
    echo "test(/::($(ignored "$2" | awk -v word="$1" '$2 == word { print $1 }' | paste -s -d '|'))\$/)"
}

# nextest FILTER ARGUMENT...: runs the Rust tests that nextest's filter selects, also ignored ones, but by their reason:
#
#   needs TOOL...   only where the tools are
#   slow: ...       only with SLOW=yes
#   by hand: ...    never
#   any other       always
nextest() {
    local filter="($1)" name kind rest listed
    local -a arguments=(--locked --run-ignored all "${@:2}") wanted
    listed=$(cargo nextest list "${arguments[@]}" --filterset "$filter")
    while read -r -u 3 name kind rest; do
        grep -qw "$name" <<< "$listed" || continue
        read -r -a wanted <<< "$rest"
        case $kind in
            needs) has "$name" "${wanted[@]}" && continue ;;
            slow:)
                [ -z "${SLOW:-}" ] || continue
                echo "left out: slow tests, which the stage slow runs if they are in tests/e2e"
                ;;
            by) ;;
            *) continue ;;
        esac
        filter+=" and not test(/\\b$name\$/)"
    done 3< <(ignored src tests)
    # If tools are missing, no test may remain. But a filter that selects none is a mistake.
    must test -n "$listed"
    cargo nextest run "${arguments[@]}" --filterset "$filter" --no-tests warn --test-threads "$((3 * $(nproc)))"
}

# With --workspace, the libraries have the features of the server's build and are not built again.
e2e() { nextest "$1" --workspace --test e2e; }
e2e_of_other_stages='test(/^(compose|operations)::/)'
# This test takes minutes without the optimized program.
differential='test(differential::random_operations)'

asserting=(--locked --profile quick --config tests/assertions.toml)

simulate() { cargo test "${asserting[@]}" --features mutants --test sim; }

build_drivers() {
    # Named one by one, so that the server is not built again with the client's defects.
    local file examples=()
    for file in clients/rust/examples/*.rs; do
        examples+=(--example "$(basename "$file" .rs)")
    done
    cargo build --locked --workspace --features holdfast-client/defects "${examples[@]}"
    .ci/clients build
}

faults() {
    needs root nftables disks faketime python micromamba protoc etcd optimized
    build_drivers
    has "clusters with members of a release" releases || true
    rm -rf "${CARGO_TARGET_DIR:?}/$1"
    cargo build "${asserting[@]}" --workspace --bin faults
    "$CARGO_TARGET_DIR/quick/faults" "${@:2}" --out "$CARGO_TARGET_DIR/$1"
}

mutants() {
    needs cc
    ! tool_protoc || export PACKAGES=--workspace
    tests/mutants/run "$@"
}

stage change lint "format, lints and types of all languages, and the licences of dependencies"
stage_lint() {
    needs cc rustfmt clippy
    cargo fmt --all --check
    if has "the lints of scripts" shellcheck; then
        local -a scripts=(.ci/{run,stages.sh,tools.sh,etcd,platforms} deploy/kubernetes/generate clients/http/with-lock.sh)
        scripts+=(tests/e2e/packages/runbooks)
        shellcheck --external-sources "${scripts[@]}"
        shfmt --indent 4 --case-indent --space-redirects --diff "${scripts[@]}"
    fi
    if has "the lints of Python, Go and the page" python micromamba; then
        .ci/clients lint
        .ci/ui lint
    fi
    ! has "the check of dependencies" cargo_deny || cargo deny --locked --workspace check bans licenses sources
    local -a clippy=(cargo clippy --locked --features integration)
    ! has "the lints of tests/e2e and tests/faults" protoc || clippy+=(--workspace)
    "${clippy[@]}" --all-targets -- -D warnings
    # These are the programs with `test = false`.
    "${clippy[@]}" --test '*' -- -D warnings
}

stage change api "the public API of the three libraries still has all that a release had"
stage_api() {
    needs cc python micromamba
    .ci/clients api
}

stage change test "cargo test"
stage_test() {
    needs cc
    cargo test --locked
}

stage change integration "whole members and the commands on the real clock, beside etcd and the releases"
stage_integration() {
    needs cc nextest
    local -a packages=(--package holdfast)
    ! has "the tests of tests/support and tests/faults" protoc || packages=(--workspace --bin faults)
    # With the feature `mutants`, the stage of that name shares this build.
    nextest "test(/^server::tests::/) or $(ignored_as needs src) or not package(/^holdfast(-client)?$/)" \
        "${packages[@]}" --lib --features integration,mutants
    nextest "not $differential" --test commands --test deployments --test semantics
    ! has "the commands against etcd" etcd || HOLDFAST_LOCK_CLUSTER=etcd nextest 'all()' --test commands
}

stage change optimized "builds the optimized program for the following stages"
stage_optimized() {
    needs optimized
    ! tool_protoc || cargo build "${asserting[@]}" --workspace --bin faults
}

stage change faults "thirteen pairs of a workload and a real fault, and the known defects of etcd"
stage_faults() {
    needs root
    if [ -n "${FAULT_CELLS:-}" ]; then
        faults faults matrix --seconds 45 --at-once 2 --cells "$FAULT_CELLS"
        return
    fi
    local cells="lease:follower-survives lock:partition-leader election:kill@5 session:kill register:power-cut-all
        command:pause lease:clock-jump session:partition-one-way member:partition-minority
        libraries:pause"
    ! has "two cells" releases || cells+=" txn:upgrade lock:io-error+mixed"
    faults faults matrix --seconds 45 --at-once 2 --cells "$cells" --least-operations 100000
    # Beside another cell, this workload does not reach its load on two slow cores.
    faults faults-of-watches matrix --seconds 45 --cells watch:snapshot
    # The same checks must find that etcd elects candidates without a lease, and that its serializable reads are stale.
    faults faults-of-etcd matrix --cells "election:none register:none" --seconds 15 --at-once 2 --binary "$ETCD" \
        --treat-serializable-as-linearizable --expect-violated "election:NoPhantom register:stale"
}

overload() {
    needs root cgroups protoc optimized
    cargo build "${asserting[@]}" --workspace --bin faults
    (ulimit -n hard && "$CARGO_TARGET_DIR/quick/faults" overload --cores 0.1 "$@")
}

stage change overload "holders on members with a tenth of a core, beside four noisy neighbours and in a failover"
stage_overload() { overload pages scanning-txns logins sessions failover; }

stage change e2e "etcd's clients and the manual, while members are killed, upgraded or lose power"
stage_e2e() {
    needs nextest protoc etcd curl optimized
    nextest "not ($e2e_of_other_stages or binary(semantics)) or $differential" \
        --workspace --test e2e --test program --test semantics
}

stage change clients "the libraries for Python, Go and Rust"
stage_clients() {
    needs python micromamba protoc etcd postgres proxies node curl namespaces optimized
    has "the libraries with release 0.3.0" releases || true
    cargo build --locked --workspace --bin harness
    build_drivers
    .ci/clients
}

stage change page "the web page in Chromium"
stage_page() {
    needs python micromamba protoc namespaces chromium optimized
    cargo build --locked --workspace --bin harness
    .ci/ui
}

stage change containers "docker-compose under faults, and the packages under systemd and Docker"
stage_containers() {
    needs root docker debootstrap nftables nextest protoc etcd optimized
    e2e 'test(/^compose::/)'
    PROGRAM=$HOLDFAST_BIN deploy/package
    tests/e2e/packages/run
    tests/e2e/packages/runbooks
}

stage change operations "the Helm chart with a real API server, and the alerts under a real Prometheus"
stage_operations() {
    needs nextest protoc etcd curl optimized
    e2e 'test(/^operations::/)'
}

stage change simulation "the seeds that have found defects, and seeds 1 to ${SIM_SEEDS:=60}"
stage_simulation() {
    needs cc
    HOLDFAST_SIM_SEEDS=$SIM_SEEDS simulate
}

stage change mutants "the tests notice twelve deliberate defects, from all parts of the server"
stage_mutants() {
    mutants fence-unchecked cancelled-waiter-stays limit-ignored epoch-unchecked renewed-overtakes-loss \
        outage-counted version-raised-early log-unsynced earlier-copy-unasked read-on-a-minority \
        txn-compares-late watch-joins-late
}

stage release platforms "type checks for macOS, Windows and Linux on arm64, with the oldest supported Rust"
stage_platforms() {
    needs cc micromamba
    local rust
    rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    conda rust "rust=$rust" rust-std-{aarch64-apple-darwin,aarch64-unknown-linux-gnu,x86_64-pc-windows-msvc}="$rust"
    .ci/platforms
}

stage release all-mutants "the tests notice every deliberate defect"
stage_all_mutants() { mutants; }

stage release fresh-seeds "new seeds for mutated input, the comparison with etcd, and ${FRESH_SEEDS:=500} for the simulation"
stage_fresh_seeds() {
    needs cc
    local seed=${SEED:-$SRANDOM}
    echo "repeat this with SEED=$seed"
    HOLDFAST_FUZZ_SEED=$seed cargo test --locked --lib
    if has "the comparison with etcd" etcd; then
        HOLDFAST_DIFFERENTIAL_SEED=$seed cargo test --locked --test semantics -- --ignored random_operations
    fi
    HOLDFAST_SIM_FIRST=$seed HOLDFAST_SIM_SEEDS=$FRESH_SEEDS simulate
}

stage release fuzz "libFuzzer on the parsers, for ${FUZZ_SECONDS:=600} s"
stage_fuzz() {
    needs cc libfuzzer
    tests/fuzz "$FUZZ_SECONDS"
}

stage release slow "the tests of tests/e2e that take much time, memory or disk"
stage_slow() {
    needs nextest protoc etcd namespaces optimized
    SLOW=yes e2e "$(ignored_as slow: tests/e2e)"
}

stage release e2e-of-etcd "tests/e2e against etcd, which shows that these tests see the differences"
stage_e2e_of_etcd() {
    needs cc nextest protoc etcd curl
    HOLDFAST_BIN=$ETCD e2e "not $e2e_of_other_stages"
}

stage release all-faults "every workload under every real fault"
stage_all_faults() { faults all-faults matrix --all --seconds 45 --at-once 2; }

stage release all-neighbours "the same as overload, with a neighbour for each method and route"
stage_all_neighbours() { overload; }

stage release soak "one cluster under all faults for ${SOAK_SECONDS:=7200} s, with level memory, files and disk"
stage_soak() { faults soak soak --seconds "$SOAK_SECONDS"; }
