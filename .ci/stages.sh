# The stages, one for each kind of check, in the order in which they run. Sourced by .ci/run.
#
# A tier gives a stage its program, its sizes and its seed. Each stage provides its own tools and builds, so it can run
# alone. A line of its output that begins with "left out: " is repeated at the end of the run.
# shellcheck shell=bash disable=SC2034,SC2154 # .ci/run reads the tables, and it and tools.sh set some variables.

# With the first stage, the second one begins in the background. It uses the processors while tests wait.
declare -A beside=([members]=simulation)
# In this tier, the stage begins at once. It first builds the shipped program, for half an hour and mostly on one core.
declare -A ahead=([release]=members)

# The budgets are minutes on two cores with a warm cache, after a change to the server. A stage is not in a tier with "-".
# The inputs are the files that it reads: see passes.sh.
#
# name     gate full release search inputs
read_stages << 'END'
lint       3    2    3       3      manual format, lints and types of all languages, the API docs, and the dependencies
unit       5    6    10      -      manual cargo test as on the machine of a new user, and the unit tests that it omits
members    6    13   38      90     rust   whole members and commands, etcd's clients, loads, and an upgrade
clients    4    18   19      15     manual the five libraries, their API, and the web page
simulation 1    1    1       120    rust   clusters under simulated faults; it runs beside members
crashes    1    1    1       30     rust   the real engine and log after a crash at each change of their files
manual     -    8    8       -      manual the commands, examples and links of the manual
faults     -    9    9       180    code   real members under real faults, floods and overload
mutants    -    2    -       60     rust   the tests notice deliberate defects
fuzz       -    -    -       60     rust   mutated input, libFuzzer and sanitizers
packages   -    -    28      -      manual containers, the chart, the alerts, and the files of a release, beside the soak
platforms  -    -    3       30     manual the program for arm64, the types for macOS and Windows, and a build in Docker
END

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
#   slow: ...       only in the tier search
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
                if in_tier search && [[ $* == *e2e* ]]; then continue; fi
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
e2e_of_manual='test(/^(fenced_database|manual)::/)'
e2e_under_load='test(/^(big_and_slow|catch_up|cut_points|leaks|memory|state_transfer)::/) or test(unattended::a_small_quota)'
# This test takes minutes without an optimized program.
differential='test(differential::random_operations)'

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

build_faults() { cargo build "${asserting[@]}" --workspace --bin faults "$@"; }

# faults FOLDER ARGUMENT...
faults() {
    rm -rf "${CARGO_TARGET_DIR:?}/$1"
    "$CARGO_TARGET_DIR/quick/faults" "${@:2}" --out "$CARGO_TARGET_DIR/$1" --excuse-busy-machine
}

tools_of_faults=(root nftables disks faketime proxies python micromamba apt java protoc etcd latest_release)

# company FOLDER SECONDS ARGUMENT...: a whole deployment under all faults. With --floods, this is the soak.
company() { faults "$1" run --workload company --fault all --seed "$seed" --seconds "${@:2}"; }

stage_lint() {
    needs cc rustfmt clippy
    cargo fmt --all --check
    rustfmt --edition 2024 --check docs/examples/rust/*.rs
    .ci/test-run
    if has "the lints of scripts" shellcheck; then
        local -a scripts=(.ci/{run,test-run,*.sh,as-stranger,etcd,java,node,platforms,released,unpack-debian} benches/install deploy/kubernetes/generate clients/http/with-lock.sh)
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
    if has "the format of the examples for Java" clang_format; then
        clang-format --dry-run --Werror --style='{BasedOnStyle: Google, ColumnLimit: 120}' {tests/clients/programs,docs/examples/java}/*.java
    fi
    ! has "the check of dependencies" cargo_deny || cargo deny --locked --workspace check bans licenses sources
    local -a clippy=(cargo clippy --locked --workspace)
    has "the lints of tests/e2e and tests/faults" protoc || clippy+=(--exclude=holdfast-{e2e,faults})
    "${clippy[@]}" --all-targets -- -D warnings
    # These are the programs with `test = false`.
    "${clippy[@]}" --test '*' -- -D warnings
    RUSTDOCFLAGS='-D warnings' cargo doc --locked --no-deps --lib --document-private-items "${own_crates[@]}"
    RUSTDOCFLAGS='-D warnings' cargo doc --locked --no-deps --lib --package=holdfast-client
    ! in_tier release search || ! has "the known vulnerabilities" advisories || cargo deny --locked --workspace check advisories
}

stage_unit() {
    needs cc
    local -a test=(cargo test --locked) omitted=(--package=holdfast-client) long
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

stage_members() {
    needs cc nextest program
    if ! in_tier search; then
        nextest "binary(members) or package(/-(harness|workloads)\$/) or $(ignored_as needs src) and not test(recovery_tests)" \
            "${own_crates[@]}" --package=holdfast-{harness,workloads} --lib --test members
        nextest "not $differential" --test commands --test deployments --test semantics
        # The guard of other systems than Linux, which the shipped program lacks.
        HOLDFAST_BIN=$CARGO_TARGET_DIR/debug/holdfast HOLDFAST_TEST_GUARD=portable \
            nextest 'test(/^(jobs::|terminal::|a_command_)/)' --test commands
    fi
    needs protoc etcd latest_release
    if in_tier gate; then
        e2e 'test(/^upgrade::.*the_latest_release/)'
        return
    fi
    needs curl
    local elsewhere="$e2e_of_deployments or $e2e_of_manual"
    ! in_tier full || elsewhere+=" or $e2e_under_load"
    SEED=$seed e2e "not ($elsewhere)" --test helpers --test program --bin faults
    HOLDFAST_DIFFERENTIAL_SEED=$seed nextest "$differential" --test semantics
    # Only these modules have tests of commands that take no lock.
    HOLDFAST_LOCK_CLUSTER=etcd nextest 'test(/^(conventions|saves|usage|users|warnings)::/)' --test commands
}

stage_clients() {
    needs program
    in_tier gate || needs postgres postgres_drivers proxies node curl namespaces latest_release wrapped_programs uwsgi
    if in_tier search; then
        conformance -m alone --numprocesses 2
        .ci/clients -m long
        .ci/clients counters --faults 100 --seed "$seed" --excuse-busy-machine
        return
    fi
    conformance unit
    .ci/node unit
    .ci/node load
    ! has "the unit tests of Java" junit || .ci/java unit
    ! has "the module for Java" java || .ci/java load
    if in_tier gate; then
        .ci/clients -m quick
        return
    fi
    .ci/clients api
    .ci/clients -m 'not (manual or alone or long)'
    ! has "the web page" chromium || .ci/ui
}

stage_simulation() {
    needs cc
    if in_tier gate; then
        HOLDFAST_SIM_SEEDS=0 cargo test --locked --test sim
    else
        HOLDFAST_SIM_FIRST=$seed HOLDFAST_SIM_SEEDS=${SIM_SEEDS:-$(by_tier - 10 10 300)} \
            cargo test "${asserting[@]}" --features mutants --test sim
    fi
}

stage_crashes() {
    needs cc nextest strace
    if ! in_tier search; then
        nextest 'test(recovery_tests)' "${own_crates[@]}" --lib
        return
    fi
    DAMAGE_ROUNDS=48 SEED=$seed cargo test --locked --test commands storage::
    CUT_POINTS=all cargo test --locked --package holdfast-node recovery_tests -- --ignored
    AGE_ROUNDS=200 cargo test --locked --package holdfast-state-machine an_old_member -- --ignored
    COST_SEEDS=20 cargo test --locked --package holdfast-state-machine no_command_of_the_largest -- --ignored
}

stage_manual() {
    needs nextest protoc etcd postgres proxies node maven kotlin spring curl grpcurl namespaces program
    needs pgbouncer mysql redis seaweedfs go_grpc latest_release
    e2e "$e2e_of_manual"
    local -a omitted=()
    has "the guide's lines for Docker, ssh and psql" docker busybox sshd || omitted=(--ignore test_remote_work.py)
    has "the guide's service and container with reap" systemd cgroup2 docker busybox || omitted+=(--ignore test_services.py)
    conformance -m manual "${omitted[@]}"
}

stage_faults() {
    needs "${tools_of_faults[@]}" program
    build_drivers
    build_faults
    # The holders mostly wait, so each of their cells runs beside a busy one.
    local cells="holders:pause session:kill holders:upgrade lock:partition-leader watch:kill register:power-cut"
    local -a chosen=(--cells "${FAULT_CELLS:-$cells}" --seconds 30) neighbours=(pages deletes sessions)
    if in_tier search && [ -z "${FAULT_CELLS:-}" ]; then
        chosen=(--turn "$seed" --turns "${FAULT_TURNS:-8}") neighbours=()
    fi
    faults faults matrix "${chosen[@]}" --seed "$seed" --at-once 2
    [ -z "${FAULT_CELLS:-}" ] || return 0
    local -a ending=()
    ! in_tier search || ending=(--floods)
    ! has "the whole deployment" memory_cgroups ||
        company company "${COMPANY_SECONDS:-$(by_tier - 120 120 3600)}" "${ending[@]}"
    ! has "the noisy neighbours" cgroups ||
        (ulimit -n hard && "$CARGO_TARGET_DIR/quick/faults" overload --cores 0.1 --excuse-busy-machine "${neighbours[@]}")
    SEED=$seed tests/faults/run lock --excuse-busy-machine
    in_tier search || return 0
    # Beside nginx, these restarts follow each other so quickly that it counts all members as failed.
    faults faults-of-proxies matrix --seed 879642265 --cells proxied:restart+plain
    # A checker of others must accept one history, and reject it with planted defects.
    faults history-for-porcupine run --workload lock --fault all --seed "$seed" --seconds 90
    ! has "the lints of that checker's model" clippy ||
        cargo clippy --locked --workspace --features holdfast-faults/porcupine --bin faults -- -D warnings
    build_faults --features holdfast-faults/porcupine
    "$CARGO_TARGET_DIR/quick/faults" porcupine "$CARGO_TARGET_DIR/history-for-porcupine"
}

stage_mutants() {
    needs cc
    if in_tier search; then
        tests/mutants/run
    else
        # The defects that unit tests find need a further build of each crate.
        tests/mutants/run limit-ignored lost-attach-owns-epoch
    fi
    # The checks of real runs must find defects too. No timing decides whether these two show.
    needs root nftables protoc program
    build_faults
    faults mutant-of-locks matrix --cells lock:none --seconds 10 --mutant queue-by-lease --expect-violated lock:OneHolder
    in_tier search || return 0
    needs disks memory_cgroups python micromamba apt java etcd
    build_drivers
    faults mutant-of-company matrix --cells company:low-disk --seed 1 --mutant low-follower-refuses \
        --expect-violated company:NeverNone/space
    faults mutant-of-soak matrix --cells company:none --seed 1 --floods --mutant session-leaks \
        --expect-violated company:growth
}

stage_fuzz() {
    needs cc
    HOLDFAST_FUZZ_SEED=$seed cargo test --locked "${own_crates[@]}" --lib
    ! has "the sanitizers" sanitizers || tests/sanitize
    ! has "libFuzzer" libfuzzer || tests/fuzz "${FUZZ_SECONDS:-300}"
}

stage_packages() {
    local file
    for file in deploy/Dockerfile{,.trial} .github/workflows/*.yml; do
        grep -qF " rust:$(rust_version)-" "$file" && continue
        echo "$file names another compiler than Rust $(rust_version), with which this run tests" >&2
        return 1
    done
    needs root docker debootstrap nftables nextest protoc etcd curl latest_release program
    if grep -q HOLDFAST_TEST_GUARD "$HOLDFAST_BIN"; then
        echo "a variable can give this program the portable guard" >&2
        return 1
    fi
    # The tests of the packages mostly wait. So the soak and the build for arm64 run beside them.
    local soak='' arm64
    if has "the soak" "${tools_of_faults[@]}" memory_cgroups; then
        build_drivers
        build_faults
        company soak 1200 --floods &> "$run/soak.log" &
        soak=$!
    fi
    (renice --priority 19 --pid "$BASHPID" && has "the files of the release" arm64) &> "$run/arm64.log" &
    arm64=$!
    e2e 'test(/^(compose|operations)::/)'
    PROGRAM=$HOLDFAST_BIN deploy/package
    dpkg-deb --fsys-tarfile target/packages/holdfast_*.deb | tar --extract --to-stdout ./usr/bin/holdfast | cmp - "$HOLDFAST_BIN"
    # The trial under Compose has the debug program.
    cargo test --locked --no-run --test smoke
    for file in refusals run runbooks compose; do
        "tests/e2e/packages/$file"
    done
    # The machine may have only the older program docker-compose.
    if has "the applications under the current Compose" compose_plugin; then
        DOCKER_CONFIG=$tools/compose tests/e2e/packages/compose trial application
    fi
    ! has "the chart under a real kubelet" kubelet git || tests/e2e/kubelet/run
    if [ -n "$soak" ]; then
        tail --lines +1 --follow --pid "$soak" "$run/soak.log"
        wait "$soak"
    fi
    # The next line asks for that program again, and reports why there is none.
    wait "$arm64" || true
    ! has "the files of the release" python micromamba apt kubernetes maven emulator arm64 || make_release_files
}

make_release_files() {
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

stage_platforms() {
    if in_tier search; then
        needs cc
        [[ $(rust_version) == "$(oldest_rust_version)".* ]] || echo "left out: the oldest supported Rust, which is not the default"
        must grep -qF "Rust $(oldest_rust_version) or newer" README.md
        ! has "the types for other systems" rust_targets || .ci/platforms
        ! has "the trial from source" root docker apt || tests/e2e/packages/trial-from-source
        return
    fi
    needs python micromamba protoc etcd latest_release namespaces private_binfmt emulator arm64 program
    cargo test --locked --workspace --test e2e -- --list arm64:: | grep ': test$'
    tests/emulate cargo test --locked --workspace --test e2e -- --ignored --test-threads 1 arm64::
    # The namespace of the emulation has no other users, so the tools are installed before.
    conformance build
    HOLDFAST_BIN=$HOLDFAST_ARM64_BIN tests/emulate .ci/clients test_manual.py::test_the_readme_and_then_the_tutorial
}
