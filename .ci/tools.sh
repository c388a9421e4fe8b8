# The tools that stages and tests need. Sourced by .ci/run.
#
# `tool_NAME` installs a tool if it can, and returns whether the tool is there. A tool that this machine cannot install
# makes its tests count as skipped. An installation that is tried and fails ends the stage as failed.
# shellcheck shell=bash disable=SC2154 # .ci/run and its other parts set `run`, `stage` and `tier`.

tools=$CARGO_TARGET_DIR/tools
# Cargo's options for optimized code that keeps its assertions.
asserting=(--locked --profile quick --config tests/assertions.toml)
# Runs a command as the user nobody and without capabilities. It still owns the caller's files.
without_root=(unshare --map-user 65534 --map-group 65534)

# has WHAT TOOL...: whether all tools are there. If not, reports WHAT as left out.
has() {
    local tool
    for tool in "${@:2}"; do
        must declare -F "tool_$tool" > /dev/null
        if [ -z "${found[$tool]:-}" ]; then
            "tool_$tool" && found[$tool]=yes || found[$tool]=no
        fi
        if [ "${found[$tool]}" = no ]; then
            echo "left out: $1, which needs $tool"
            return 1
        fi
    done
}
declare -A found=()

# needs TOOL...: ends the stage as skipped unless all tools are there.
needs() {
    has "the whole stage" "$@" && return
    touch "$run/$stage.skipped"
    exit 0
}

# must COMMAND...: fails the stage if the command fails. `set -e` has no effect inside a condition.
must() {
    "$@" && return
    echo "failed: $*" >&2
    exit 1
}

exists() { command -v "$1" > /dev/null; }

rust_version() { rustc --version | cut -d ' ' -f 2; }

oldest_rust_version() { sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml; }

is_debian() { grep -qsx ID=debian /etc/os-release; }

# apt_get ARGUMENT...: stages that run at the same time take turns.
apt_get() {
    [ -e "$run/apt-updated" ] || must flock "$run" apt-get -q update
    touch "$run/apt-updated"
    must flock "$run" apt-get -q "$@"
}

# debian COMMAND PACKAGE...: installs the packages unless the command, or a file that matches this pattern, exists.
debian() {
    { exists "$1" || { [[ $1 == /* ]] && compgen -G "$1" > /dev/null; }; } && return
    tool_root && is_debian || return 1
    apt_get install -y --no-install-recommends "${@:2}"
}

# conda NAME PACKAGE...: installs packages of conda-forge in a folder of their own, and puts that on the path.
conda() {
    local prefix=$tools/$1
    if [ "$(cat "$prefix/installed" 2> /dev/null)" != "$*" ]; then
        tool_micromamba || return 1
        rm -rf "$prefix"
        must micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${@:2}"
        echo "$*" > "$prefix/installed"
    fi
    PATH=$prefix/bin:$PATH
}

# What the machine must offer.
tool_root() { [ "$(id -u)" = 0 ]; }
tool_cgroups() {
    [ -w /sys/fs/cgroup/cpu/cpu.cfs_quota_us ] || { [ -w /sys/fs/cgroup ] && grep -qsw cpu /sys/fs/cgroup/cgroup.subtree_control; }
}
tool_cgroup2() { tool_root && { [ -w /sys/fs/cgroup/unified/cgroup.procs ] || [ -w /sys/fs/cgroup/cgroup.procs ]; }; }
tool_memory_cgroups() {
    [ -w /sys/fs/cgroup/memory/tasks ] || { [ -w /sys/fs/cgroup ] && grep -qsw memory /sys/fs/cgroup/cgroup.subtree_control; }
}
tool_apt() { is_debian; }
tool_micromamba() { exists micromamba; }
tool_docker() { docker info > /dev/null 2>&1 && { docker compose version > /dev/null 2>&1 || exists docker-compose; }; }
tool_proc_children() { [ -e "/proc/$$/task/$$/children" ]; }
tool_user_namespaces() { "${without_root[@]}" true 2> /dev/null; }
tool_systemd() { debian /lib/systemd/systemd systemd; }
tool_terminal() { debian script bsdutils; }
tool_namespaces() { debian ip iproute2 && unshare --map-root-user --net --mount --pid --fork true 2> /dev/null; }
tool_private_binfmt() { unshare --map-root-user --mount mount -t binfmt_misc binfmt /proc/sys/fs/binfmt_misc 2> /dev/null; }
tool_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2> /dev/null || return 1
    python3 -c 'import ensurepip' 2> /dev/null || debian '/usr/lib/python3*/ensurepip' python3-venv
}
tool_disks() {
    tool_root && debian mkfs.ext4 e2fsprogs && debian mount mount || return 1
    must mkfs.ext4 -q -F "$run/disk" 16M
    unshare --mount mount -o loop "$run/disk" "$tools"
}

# Compilers and linters.
tool_cc() { debian cc build-essential; }
tool_rust_targets() { rustup target add aarch64-apple-darwin {aarch64,x86_64}-unknown-linux-gnu x86_64-pc-windows-msvc; }
tool_rustfmt() { cargo fmt --version > /dev/null 2>&1 || must rustup component add rustfmt; }
tool_clippy() { cargo clippy --version > /dev/null 2>&1 || must rustup component add clippy; }
tool_cargo_deny() { exists cargo-deny || conda cargo-deny cargo-deny=0.19.0; }
# Fails where the RustSec database cannot be downloaded.
tool_advisories() { tool_cargo_deny && timeout 300 cargo deny fetch db; }
tool_sanitizers() { compgen -G "$(rustc --print target-libdir)/librustc-*_rt.tsan.a" > /dev/null; }
# The llvm-profdata of the compiler's LLVM.
tool_profdata() {
    (source deploy/packaging.sh && find_profdata > /dev/null) && return
    rustup component add llvm-tools || conda llvm "llvm-tools=$(source deploy/packaging.sh && compilers_llvm)"
}
tool_nextest() { exists cargo-nextest || conda nextest cargo-nextest=0.9.132; }
tool_shellcheck() { conda shell shellcheck=0.11 go-shfmt=3.13; }
tool_actionlint() { conda actionlint actionlint=1.7; }
tool_clang_format() { conda clang-format clang-format=18.1.8; }
# Their JDK stays off the path, where it would replace the machine's.
tool_java_linters() {
    local PATH=$PATH
    conda java-linters openjdk=25 google-java-format=1.35.0 pmd=7.19.0
}
# The machine's JDK runs it.
tool_kotlin() {
    local PATH=$PATH
    conda kotlin --no-deps kotlin=2.3.20
}
tool_spring() {
    debian /usr/share/java/spring3-context.jar libspring-context-java &&
        debian /usr/share/java/spring3-jdbc.jar libspring-jdbc-java && debian /usr/share/java/h2.jar libh2-java
}
tool_libfuzzer() { debian '/usr/lib/llvm-*/lib/clang/*/lib/linux/libclang_rt.fuzzer_no_main-*' libclang-rt-dev; }
# The etcd-client crate compiles .proto files, which import those of protobuf itself.
tool_protoc() {
    debian protoc protobuf-compiler && debian /usr/include/google/protobuf/descriptor.proto libprotobuf-dev && return
    conda protoc libprotobuf
}

# Programs that tests run.
tool_git() { exists git; }
tool_curl() { debian curl curl && debian jq jq; }
tool_strace() { debian strace strace && strace -qq -e trace=sync true; }
tool_postgres() { debian '/usr/lib/postgresql/*/bin/initdb' postgresql; }
tool_pgbouncer() { debian /usr/sbin/pgbouncer pgbouncer; }
tool_redis() { debian redis-server redis-server; }
tool_seaweedfs() { conda seaweedfs seaweedfs=4.18; }
# MariaDB and MySQL. The latter stays off the path, where it would replace protoc and openssl.
tool_mysql() {
    local PATH=$PATH
    debian /usr/sbin/mariadbd mariadb-server-core && debian mariadb mariadb-client-core && conda mysql mysql-server=9.6
}
# The plug-ins of protoc for Go, and the sources that their output imports.
tool_go_grpc() {
    debian protoc-gen-go protoc-gen-go && debian protoc-gen-go-grpc protoc-gen-go-grpc || return 1
    # Debian would otherwise choose a runtime that is too old.
    debian /usr/share/gocode/src/github.com/golang/protobuf/proto/wire.go golang-github-golang-protobuf-1-5-dev || return 1
    debian /usr/share/gocode/src/google.golang.org/grpc golang-google-grpc-dev
}
# PostgreSQL's drivers for Java and Node. The latter is unpacked, because its package would replace the machine's Node.
tool_postgres_drivers() {
    debian /usr/share/java/postgresql.jar libpostgresql-jdbc-java && is_debian || return 1
    [ -d "$tools/node-pg/usr/share/nodejs/xtend" ] || must .ci/unpack-debian "$tools/node-pg" trixie node-{pg,split2,xtend}/trixie
}
tool_proxies() { PATH=$PATH:/usr/sbin && debian nginx nginx && debian haproxy haproxy && debian openssl openssl; }
tool_wrapped_programs() {
    debian ansible-playbook ansible-core && debian less less && debian make make && tool_proxies && tool_postgres && tool_curl
}
# Unpacked instead of installed, which would open the machine's port 22.
tool_sshd() {
    tool_root && unshare --mount true 2> /dev/null && debian ssh openssh-client && debian '/usr/lib/*/libwrap.so.0' libwrap0 || return 1
    [ -x "$tools/sshd/usr/sbin/sshd" ] && return
    is_debian || return 1
    (cd "$run" && apt_get download openssh-server) || exit 1
    must dpkg --extract "$run"/openssh-server_*.deb "$tools/sshd"
}
# The static build is all that an image needs.
tool_busybox() { debian /usr/share/doc/busybox-static busybox-static; }
tool_uwsgi() { debian uwsgi_python3 uwsgi-core uwsgi-plugin-python3; }
tool_grpcurl() { conda grpcurl grpcurl=1.9; }
tool_node() { debian node nodejs; }
tool_java() { debian javac default-jdk-headless; }
tool_junit() { tool_java && debian /usr/share/java/junit-platform-console.jar junit5; }
tool_maven() {
    tool_junit && debian mvn maven && debian /usr/share/java/surefire-junit-platform.jar libsurefire-java || return 1
    local plugin
    for plugin in compiler install jar resources; do
        debian "/usr/share/maven-repo/org/apache/maven/plugins/maven-$plugin-plugin" "libmaven-$plugin-plugin-java" || return 1
    done
}
tool_nftables() { tool_root && debian ip iproute2 && debian nft nftables; }
tool_faketime() { debian faketime faketime; }
tool_debootstrap() { debian debootstrap debootstrap; }
# With DOCKER_CONFIG=$tools/compose, `docker compose` is this plugin, and so is $COMPOSE. A docker-compose of the machine
# stays on the path.
tool_compose_plugin() {
    local PATH=$PATH
    conda compose docker-compose=5.5 || return 1
    export COMPOSE=$tools/compose/bin/docker-compose
    mkdir -p "$tools/compose/cli-plugins"
    must ln --symbolic --force ../bin/docker-compose "$tools/compose/cli-plugins/"
}
tool_chromium() { debian chromium chromium fonts-dejavu-core; }
tool_kubernetes() { conda kubernetes kubernetes-helm=4.2 kubernetes-server=1.34 kubernetes-client=1.34; }

# The node of tests/e2e/kubelet needs cgroup v1. containerd and runc come with Docker; installing them would start a service.
tool_kubelet() {
    PATH=$PATH:/usr/sbin
    tool_root && [ -w /sys/fs/cgroup/memory/tasks ] && exists containerd && exists ctr && exists runc || return 1
    unshare --mount --net --pid --cgroup --fork true 2> /dev/null || return 1
    debian ip iproute2 && debian iptables iptables || return 1
    debian jq jq && debian openssl openssl && debian strip binutils && debian busybox busybox-static || return 1
    debian /usr/lib/cni/ptp containernetworking-plugins || return 1
    tool_kubernetes && conda kubelet kubernetes-node=1.34 coredns=1.8.4
}

# Debian 12's QEMU is too old for tests/emulate. That of Debian 13 is static.
tool_emulator() {
    is_debian || return 1
    [ -x "$tools/qemu/usr/bin/qemu-aarch64" ] || must .ci/unpack-debian "$tools/qemu" trixie qemu-user/trixie
    PATH=$tools/qemu/usr/bin:$PATH
}

# Unpacked instead of installed, which would start a service.
tool_prometheus() {
    PATH=$PATH:$tools/prometheus/usr/bin
    exists prometheus && exists promtool && return
    tool_root && is_debian || return 1
    (cd "$run" && apt_get download prometheus) || exit 1
    must dpkg --extract "$run"/prometheus_*.deb "$tools/prometheus"
}

# ETCD may name an etcd 3.5 that has etcdctl and etcdutl beside it.
tool_etcd() {
    if [ -z "${ETCD:-}" ]; then
        is_debian || return 1
        must .ci/etcd "$tools/etcd"
        export ETCD=$tools/etcd/usr/bin/etcd
    fi
    export ETCDCTL=${ETCDCTL:-${ETCD%/*}/etcdctl}
}

tool_latest_release() {
    debian xz xz-utils || return 1
    .ci/released "$tools/releases"
    case $? in
        0) export HOLDFAST_RELEASES=$tools/releases ;;
        3) return 1 ;;
        *) exit 1 ;;
    esac
}

# The program under test.
tool_program() { if in_tier gate; then tool_debug; else tool_optimized; fi; }

# The program that `cargo test` builds.
tool_debug() {
    tool_cc || return 1
    must cargo test --locked --no-run --test smoke
    export HOLDFAST_BIN=$tools/debug/holdfast
    # A copy, because a stage in the background may run cargo, which replaces the file.
    must install -D "$CARGO_TARGET_DIR/debug/holdfast" "$HOLDFAST_BIN"
}

# The optimized program of the stage's tier.
tool_optimized() {
    local kind=asserting
    ! in_tier release || kind=shipped
    local folder=$tools/$kind
    export HOLDFAST_BIN=$folder/holdfast
    [ "$kind" = shipped ] || export HOLDFAST_DYNAMIC_BIN=$folder/holdfast-dynamic
    local present
    present=$(program_hash)
    [ "$(cat "$folder/sources" 2> /dev/null)" != "$present" ] || return 0
    tool_cc || return 1
    rm -rf "$folder"
    mkdir -p "$folder"
    # Each build makes another shipped program, for which no earlier pass holds.
    [ "$kind" != shipped ] || forget_passes release
    "build_$kind"
    echo "$present" > "$folder/sources"
}

# The static program that deploy/package ships for arm64.
tool_arm64() {
    [ "$(uname -m)" = x86_64 ] && tool_cc || return 1
    debian aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu && debian /usr/aarch64-linux-gnu/lib/libc.a libc6-dev-arm64-cross || return 1
    [ -d "$(rustc --print target-libdir --target aarch64-unknown-linux-gnu)" ] || rustup target add aarch64-unknown-linux-gnu || return 1
    must env CROSS=aarch64 CARGO_TARGET_DIR="$CARGO_TARGET_DIR/arm64" deploy/build-static
    export HOLDFAST_ARM64_BIN=$tools/arm64/holdfast
    must install -D target/static-aarch64/holdfast "$HOLDFAST_ARM64_BIN"
}

# The simulation and its mutants use the same options, so the server is optimized only once. Clock jumps can be
# injected only into a copy that is linked dynamically.
build_asserting() {
    must env PROFILE=quick deploy/build-static --config tests/assertions.toml --features mutants
    must cp target/static/holdfast "$HOLDFAST_BIN"
    must cargo build "${asserting[@]}" --features mutants --package holdfast --bin holdfast
    must cp "$CARGO_TARGET_DIR/quick/holdfast" "$HOLDFAST_DYNAMIC_BIN"
}

# What deploy/package builds and packs.
build_shipped() {
    local PATH=$PATH
    # Skipping the stages that need it would let a release pass untested.
    must has "the shipped program" profdata curl
    must deploy/build-profiled
    must strip --strip-all -o "$HOLDFAST_BIN" target/static/holdfast
}
