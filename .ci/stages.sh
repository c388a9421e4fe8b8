# The stages, in the order in which they run. Sourced by .ci/run.
#
# Each stage provides its own tools and builds, so it can run alone. A line of its output that begins with "left out: "
# is repeated at the end of the run.
# shellcheck shell=bash disable=SC2034,SC2154 # .ci/run reads the tables, and tools.sh sets some variables.

stages=()
declare -A tiers=() budgets=() inputs=() descriptions=()
# With the first stage, the second one begins in the background. It uses the processors while tests wait. Nothing runs
# beside `faults`, which needs all processors to reach the load that makes a run valid.
declare -A beside=([integration]=simulation [e2e]=more-seeds)

# stage TIER NAME MINUTES INPUTS DESCRIPTION: lists the function stage_NAME. MINUTES is its budget on two cores after a
# change to the server; an overrun is only reported. INPUTS are the files that it reads: see passes.sh.
stage() {
    stages+=("$2")
    tiers[$2]=$1 budgets[$2]=$(($3 * 60)) inputs[$2]=$4 descriptions[$2]=$5
}

# The binary's own crate, and those in src/.
own_crates=(--package=holdfast)
mapfile -t -O 1 own_crates < <(sed -n 's/^name = "\(holdfast-.*\)"$/--package=\1/p' src/*/Cargo.toml)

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

# With --workspace, the libraries have the features of the server's build and are not built again. But the server itself
# would be, so a command with that option names none of its targets.
e2e() { nextest "$1" --workspace --test e2e "${@:2}"; }
e2e_of_deployments='test(/^(arm64|compose|operations)::/)'
e2e_of_manual='test(/^(fenced_database|manual|restore_steps)::/)'
e2e_under_load='test(/^(big_and_slow|catch_up|cut_points|leaks|memory|power|state_transfer)::/) or test(unattended::a_small_quota)
    or test(/^upgrade::/) and not test(the_latest_release)'
# This test takes minutes without the optimized program.
differential='test(differential::random_operations)'

# Chooses `seed` for a stage of the release tier. All other stages have fixed seeds.
fresh_seed() {
    seed=${SEED:-$SRANDOM}
    echo "repeat this with SEED=$seed"
}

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

conformance() {
    needs cc python micromamba apt java protoc etcd
    cargo build --locked --workspace --bin harness
    build_drivers
    .ci/clients "$@"
}

faults() {
    needs root nftables disks faketime proxies python micromamba apt java protoc etcd optimized
    build_drivers
    has "clusters with members of a release" releases || true
    rm -rf "${CARGO_TARGET_DIR:?}/$1"
    cargo build "${asserting[@]}" --workspace --bin faults
    "$CARGO_TARGET_DIR/quick/faults" "${@:2}" --out "$CARGO_TARGET_DIR/$1"
}

company() { faults "$1" run --workload company --fault all "${@:2}"; }

# company_of_0_6_0 FAULT SECONDS RULE: with the members and clients of that release, this rule must be broken.
company_of_0_6_0() {
    HOLDFAST_CLIENTS_OF=0.6.0 faults "0.6.0-under-$1" matrix --cells "company:$1" --seconds "$2" --seed 1 \
        --binary "$HOLDFAST_RELEASES/0.6.0" --expect-violated "company:$3"
}

overload() {
    needs root cgroups protoc optimized
    cargo build "${asserting[@]}" --workspace --bin faults
    (ulimit -n hard && "$CARGO_TARGET_DIR/quick/faults" overload --cores 0.1 "$@")
}

mutants() {
    needs cc
    tests/mutants/run "$@"
}

stage change lint 4 manual "format, lints and types of all languages, and the licences of dependencies"
stage_lint() {
    needs cc rustfmt clippy
    cargo fmt --all --check
    # benches/report builds these files without cargo.
    rustfmt --edition 2024 --check benches/report/{floor,stepped_clock}.rs
    clippy-driver --edition 2024 --emit metadata --out-dir "$run" -D warnings benches/report/floor.rs
    clippy-driver --edition 2024 --crate-type cdylib --emit metadata --out-dir "$run" -D warnings benches/report/stepped_clock.rs
    .ci/test-run
    if has "the lints of scripts" shellcheck; then
        local -a scripts=(.ci/{run,test-run,*.sh,as-stranger,etcd,java,node,platforms,released-drivers,unpack-debian} deploy/kubernetes/generate clients/http/with-lock.sh)
        scripts+=(tests/e2e/packages/{runbooks,compose,manual.sh} tests/e2e/tests/manual/systemctl tests/sanitize)
        scripts+=(deploy/{build-profiled,train,image-context,package,package-all,package-rust,packaging.sh} tests/emulate tests/e2e/packages/refusals)
        scripts+=(tests/e2e/kubelet/{run,scenario,*.sh,node/{run,init},billing/{report,worker}})
        scripts+=(tests/clients/programs/*.sh deploy/{trial,trial-context} tests/e2e/packages/trial-from-source tests/faults/run)
        shellcheck --external-sources "${scripts[@]}"
        shfmt --indent 4 --case-indent --space-redirects --diff "${scripts[@]}"
    fi
    ! has "the lints of the workflow" actionlint || actionlint .github/workflows/*.yml
    if has "the lints of Python, Go and the page" python micromamba; then
        .ci/clients lint
        .ci/ui lint
    fi
    ! has "the lints of the package for Node" micromamba apt || .ci/node lint
    ! has "the lints of the package for Java" junit java_linters || .ci/java lint
    if has "the lints of Java" java clang_format; then
        local -a java=(clients/http/*.java tests/clients/callers/*.java)
        clang-format --dry-run --Werror --style='{BasedOnStyle: Google, ColumnLimit: 120}' "${java[@]}" tests/clients/programs/*.java
        javac --release 17 -Xlint:all -Xdoclint:all,-missing -Werror -d "$run/java" "${java[@]}"
    fi
    ! has "the check of dependencies" cargo_deny || cargo deny --locked --workspace check bans licenses sources
    local -a clippy=(cargo clippy --locked --workspace)
    has "the lints of tests/e2e and tests/faults" protoc || clippy+=(--exclude=holdfast-{e2e,faults})
    "${clippy[@]}" --all-targets -- -D warnings
    # These are the programs with `test = false`.
    "${clippy[@]}" --test '*' -- -D warnings
}

stage change test 8 manual "cargo test as on the machine of a new user, and the unit tests that it omits"
stage_test() {
    needs cc
    local -a test=(cargo test --locked) omitted=(--package=holdfast-{server,client}) long
    "${test[@]}" --no-run
    "${test[@]}" --no-run "${omitted[@]}"
    if has "the surroundings of a new user" namespaces terminal; then
        .ci/as-stranger "${test[@]}"
    else
        "${test[@]}"
    fi
    if tool_root && has "dropping the privileges of root" user_namespaces; then
        test=("${without_root[@]}" "${test[@]}")
    fi
    "${test[@]}" "${omitted[@]}"
    mapfile -t long < <(ignored src | awk '$2 == "long" { print "::" $1 }')
    must test "${#long[@]}" != 0
    "${test[@]}" "${own_crates[@]}" --lib -- --ignored "${long[@]}"
}

stage change integration 6 rust "whole members and the commands on the real clock, beside etcd and the releases"
stage_integration() {
    needs cc nextest
    nextest "test(/^process::members::/) or $(ignored_as needs src) or package(/-(harness|workloads)\$/)" \
        "${own_crates[@]}" --package=holdfast-{harness,workloads} --lib
    nextest "not $differential" --test commands --test deployments --test semantics
    # The guard of other systems than Linux.
    HOLDFAST_TEST_GUARD=portable nextest 'test(/^(jobs::|terminal::|a_command_)/)' --test commands
}

stage change upgrade 2 rust "a rolling upgrade from the latest release under load, and back"
stage_upgrade() {
    needs nextest protoc etcd latest_release debug
    e2e 'test(/^upgrade::.*the_latest_release/)'
}

stage change clients 5 manual "the libraries against a scripted server, and with the command under a killed leader"
stage_clients() {
    needs debug
    conformance unit
    .ci/node unit
    .ci/node load
    ! has "the unit tests of Java" junit || .ci/java unit
    ! has "the module for Java" java || .ci/java load
    .ci/clients -m quick
}

stage change simulation 13 rust "the seeds that have found defects"
stage_simulation() {
    needs cc
    HOLDFAST_SIM_SEEDS=0 cargo test --locked --test sim
}

stage full optimized 8 rust "builds the optimized program for the following stages"
stage_optimized() {
    needs optimized
    ! tool_protoc || cargo build "${asserting[@]}" --workspace --bin faults
}

stage full e2e 8 rust "etcd's clients while members are killed or replaced, and our commands against etcd"
stage_e2e() {
    needs nextest protoc etcd curl optimized
    e2e "not ($e2e_of_deployments or $e2e_of_manual or $e2e_under_load)" --test helpers --test program --bin faults
    nextest "$differential" --test semantics
    # Only these modules have tests of commands that take no lock.
    HOLDFAST_LOCK_CLUSTER=etcd nextest 'test(/^(conventions|listings|saves|usage|users|warnings)::/)' --test commands
}

stage full manual 9 manual "the commands, examples and links of the manual"
stage_manual() {
    needs nextest protoc etcd postgres proxies node maven kotlin spring curl grpcurl namespaces optimized
    needs pgbouncer mysql redis seaweedfs go_grpc
    cargo test --locked --test tidy
    e2e "$e2e_of_manual"
    has "the commands against a release" releases || true
    conformance -m manual
}

stage full more-clients 6 manual "the libraries against real members, proxies and releases"
stage_more_clients() {
    needs postgres postgres_drivers proxies node java curl namespaces optimized
    has "the libraries of the releases" releases || true
    conformance -m alone --numprocesses 2
    .ci/clients -m 'not (quick or manual or alone)'
}

stage full more-seeds 12 rust "all known seeds of the simulation, and seeds 1 to ${SIM_SEEDS:=10}"
stage_more_seeds() {
    needs cc
    HOLDFAST_SIM_SEEDS=$SIM_SEEDS simulate
}

stage full faults 10 code "six pairs of a workload and a real fault, a short seed of a whole deployment, and the README's fault test"
stage_faults() {
    needs root
    # The holders mostly wait, so each of their cells runs beside a busy one.
    local cells="holders:pause session:kill holders:kill lock:partition-leader holders:restart register:power-cut-all"
    faults faults matrix --seed "${SEED:-1}" --seconds 30 --at-once 2 --cells "${FAULT_CELLS:-$cells}"
    [ -z "${FAULT_CELLS:-}" ] || return 0
    ! has "the whole deployment" memory_cgroups || company company --seed "${SEED:-3}" --seconds 150
    SEED=${SEED:-1} tests/faults/run
}

stage full overload 1 rust "holders on members with a tenth of a core, beside three noisy neighbours"
stage_overload() { overload pages deletes sessions; }

stage full api 2 code "the five libraries still have all that the latest release had, unless the changelog removes it"
stage_api() {
    needs cc python micromamba apt java
    .ci/clients api
}

stage full more-faults 6 code "fourteen further pairs, four of them with members of a release, and the known defects of etcd"
stage_more_faults() {
    needs root
    local cells="lease:follower-survives election:kill@5 command:pause lease:clock-jump libraries:pause
        member:partition-minority once:kill proxied:pause"
    ! has "four cells" releases || cells+=" txn:upgrade holders:upgrade lock:io-error+mixed session:partition-one-way+mixed"
    faults more-faults matrix --seed "${SEED:-0}" --seconds 30 --at-once 2 --cells "$cells"
    # Beside another cell, this workload does not reach its load on two slow cores.
    faults faults-of-watches matrix --seed "${SEED:-1}" --seconds 30 --cells watch:snapshot
    # These restarts follow each other so quickly that nginx counts all members as failed.
    faults faults-of-proxies matrix --seed "${SEED:-879642265}" --seconds 45 --cells proxied:restart+plain
    # The same checks must find that etcd elects candidates without a lease, and that its serializable reads are stale.
    faults faults-of-etcd matrix --cells "election:none register:none" --seconds 15 --at-once 2 --binary "$ETCD" \
        --seed "${SEED:-1}" --treat-serializable-as-linearizable --expect-violated "election:NoPhantom register:stale"
}

stage full more-overload 4 rust "four further neighbours, and many holders whose members are killed, frozen or restarted"
stage_more_overload() { overload scanning-txns logins bulk-deletes bulk-revokes failover frozen-leader rolling-restart; }

stage full load 9 rust "large volumes, floods, failing disks, and upgrades"
stage_load() {
    needs nextest protoc etcd optimized
    e2e "$e2e_under_load"
}

stage full page 3 code "the web page in Chromium"
stage_page() {
    needs python micromamba protoc namespaces chromium optimized
    cargo build --locked --workspace --bin harness
    .ci/ui
}

stage full containers 15 blocks "Docker Compose under faults, and the packages under systemd and Docker"
stage_containers() {
    needs root docker debootstrap nftables nextest protoc etcd optimized
    e2e 'test(/^compose::/)'
    PROGRAM=$HOLDFAST_BIN deploy/package
    tests/e2e/packages/refusals
    tests/e2e/packages/run
    tests/e2e/packages/runbooks
    ! has "the runbooks for Compose" releases || tests/e2e/packages/compose
    # The machine may have only the older program docker-compose.
    if has "the applications under the current Compose" compose_plugin; then
        DOCKER_CONFIG=$tools/compose tests/e2e/packages/compose trial application
    fi
}

stage full operations 4 blocks "the Helm chart with a real API server, and the alerts under a real Prometheus"
stage_operations() {
    needs nextest protoc etcd curl optimized
    e2e 'test(/^operations::/)'
}

# The defects that unit tests find need a further build of the server, so only all-mutants has them.
stage full mutants 3 rust "the simulation notices two deliberate defects"
stage_mutants() { mutants limit-ignored lost-attach-owns-epoch; }

stage full advisories 1 outside "no dependency has a known vulnerability"
stage_advisories() {
    needs advisories
    cargo deny --locked --workspace check advisories
}

stage release crashes 10 rust "the real engine and log recover from a crash at every change of their files, and an old member costs no more"
stage_crashes() {
    needs cc strace
    CUT_POINTS=all cargo test --locked --package holdfast-node recovery_tests -- --ignored
    AGE_ROUNDS=200 cargo test --locked --package holdfast-state-machine an_old_member -- --ignored
    COST_SEEDS=20 cargo test --locked --package holdfast-state-machine no_command_of_the_largest -- --ignored
}

stage release sanitizers 60 rust "the unsafe code of the state machine under ThreadSanitizer and AddressSanitizer"
stage_sanitizers() {
    needs cc sanitizers
    tests/sanitize
}

stage release platforms 60 manual "the oldest supported Rust checks the types for Linux, macOS and Windows"
stage_platforms() {
    needs cc oldest_rust
    must test "$(rust_version | cut -d . -f 1,2)" = "$(oldest_rust_version)"
    must grep -qF "Rust $(oldest_rust_version) or newer" README.md
    .ci/platforms
}

stage release all-mutants 60 rust "the tests notice every deliberate defect"
stage_all_mutants() { mutants; }

stage release fuzz 60 rust "libFuzzer on the parsers, for ${FUZZ_SECONDS:=300} s"
stage_fuzz() {
    needs cc libfuzzer
    tests/fuzz "$FUZZ_SECONDS"
}

stage release shipped 60 rust "builds the program that deploy/package ships, for the following stages"
stage_shipped() {
    local file
    for file in deploy/Dockerfile{,.trial} .github/workflows/ci.yml; do
        grep -qF " rust:$(rust_version)-" "$file" && continue
        echo "$file names another compiler than Rust $(rust_version), with which this run tests" >&2
        return 1
    done
    needs optimized
    if grep -q HOLDFAST_TEST_GUARD "$HOLDFAST_BIN"; then
        echo "a variable can give this program the portable guard" >&2
        return 1
    fi
}

stage release shipped-e2e 60 manual "the tests of e2e and load on that program, with a new seed"
stage_shipped_e2e() {
    needs nextest protoc etcd curl optimized
    fresh_seed
    SEED=$seed e2e "not $e2e_of_deployments"
    HOLDFAST_DIFFERENTIAL_SEED=$seed nextest "$differential" --test semantics
}

stage release shipped-packages 60 blocks "the same as containers with that program, and the trial from source"
stage_shipped_packages() {
    stage_containers
    dpkg-deb --fsys-tarfile target/packages/holdfast_*.deb | tar --extract --to-stdout ./usr/bin/holdfast | cmp - "$HOLDFAST_BIN"
    tests/e2e/packages/trial-from-source
}

stage release kubelet 60 blocks "the chart under a real kubelet: an upgrade, a deleted leader and the manual's CronJob"
stage_kubelet() {
    needs kubelet git etcd releases optimized
    tests/e2e/kubelet/run
}

stage release arm64 60 blocks "the program for arm64 under emulation: the tutorial, data of x86-64, and a mixed cluster"
stage_arm64() {
    needs python micromamba protoc etcd releases namespaces private_binfmt emulator arm64 optimized
    cargo test --locked --workspace --test e2e -- --list arm64:: | grep ': test$'
    tests/emulate cargo test --locked --workspace --test e2e -- --ignored --test-threads 1 arm64::
    # The namespace of the emulation has no other users, so the tools are installed before.
    conformance build
    HOLDFAST_BIN=$HOLDFAST_ARM64_BIN tests/emulate .ci/clients test_manual.py::test_the_readme_and_then_the_tutorial
}

stage release all-packages 60 manual "makes all files of the release from the tested programs, and keeps them"
stage_all_packages() {
    needs docker python micromamba apt kubernetes maven emulator arm64 optimized
    # Debian's plugins stand in for Maven's public repository.
    mkdir "$run/.m2"
    cp --recursive --dereference --symbolic-link /usr/share/maven-repo "$run/.m2/repository"
    # A profile replaces a property of pom.xml, which MAVEN_OPTS cannot.
    echo '<settings><offline>true</offline><profiles><profile><id>debian</id>
        <activation><activeByDefault>true</activeByDefault></activation>
        <properties><surefire.version>2.22.3</surefire.version></properties>
    </profile></profiles></settings>' > "$run/.m2/settings.xml"
    export MAVEN_OPTS=-Duser.home=$run
    X86_64_PROGRAM=$HOLDFAST_BIN AARCH64_PROGRAM=$HOLDFAST_ARM64_BIN deploy/package-all
    # The next run cleans the checkout. The name keeps these files from being taken for those of another commit.
    local kept
    kept=$CARGO_TARGET_DIR/packages/$(git write-tree)
    rm -rf "$kept"
    install -D --mode 644 --target-directory "$kept" target/packages/*
    (cd "$kept" && sha256sum --check SHA256SUMS)
}

stage release slow 60 rust "the tests of tests/e2e that take much time, memory or disk"
stage_slow() {
    needs nextest protoc etcd namespaces optimized
    SLOW=yes e2e "$(ignored_as slow: tests/e2e)"
}

stage release fresh-seeds 60 rust "new seeds for mutated input, and ${FRESH_SEEDS:=100} for the simulation"
stage_fresh_seeds() {
    needs cc
    fresh_seed
    HOLDFAST_FUZZ_SEED=$seed cargo test --locked --lib
    HOLDFAST_FUZZ_SEED=$seed cargo test --locked --lib --package holdfast-server
    HOLDFAST_SIM_FIRST=$seed HOLDFAST_SIM_SEEDS=$FRESH_SEEDS simulate
}

stage release all-faults 60 code "a rotating share of all pairs of a workload and a fault, or every pair with ALL_FAULTS=yes"
stage_all_faults() {
    fresh_seed
    local -a share=(--turn "$seed" --turns 4)
    [ -z "${ALL_FAULTS:-}" ] || share=(--all)
    faults all-faults matrix "${share[@]}" --seed "$seed" --seconds 45 --at-once 2 --least-operations 100000
    # A checker of others must accept one history, and reject it with planted defects.
    faults history-for-porcupine run --workload lock --fault all --seed "$seed" --seconds 90
    local -a porcupine=(--workspace --features holdfast-faults/porcupine --bin faults)
    ! has "the lints of that checker's model" clippy || cargo clippy --locked "${porcupine[@]}" -- -D warnings
    cargo build "${asserting[@]}" "${porcupine[@]}"
    "$CARGO_TARGET_DIR/quick/faults" porcupine "$CARGO_TARGET_DIR/history-for-porcupine"
}

stage release all-neighbours 60 rust "the same as overload, with a neighbour for each method and route"
stage_all_neighbours() { overload; }

stage release soak 60 code "a whole deployment under all faults for ${SOAK_SECONDS:=1200} s, with level memory, files and disk"
stage_soak() {
    needs memory_cgroups releases
    fresh_seed
    company soak --seed "$seed" --seconds "$SOAK_SECONDS"
    # The same rules must find the low follower, the spent attempts and the hidden losses of release 0.6.0.
    .ci/released-drivers 0.6.0
    company_of_0_6_0 low-disk 45 NeverNone/space
    company_of_0_6_0 slow-net 420 TrueAccount/attempts
    company_of_0_6_0 follower-survives 45 TrueAccount/loss
}
