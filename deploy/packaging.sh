# What deploy/package, package-all and build-profiled share. They source it in the root of the repository.
# shellcheck shell=bash disable=SC2034 # The callers read the variables.

version=$(sed -n '0,/^version = /s/^version = "\(.*\)"/\1/p' Cargo.toml)
out=$PWD/target/packages
ca_roots=${CA_ROOTS:-/etc/ssl/certs/ca-certificates.crt}
lacking=()
# The option of that name, if it was given.
without_profile=

fail() {
    echo "$0: $*" >&2
    exit 1
}

# need WHAT COMMAND...: notes WHAT as lacking unless the command succeeds.
need() { "${@:2}" > /dev/null 2>&1 || lacking+=("$1"); }

need_programs() {
    local program
    for program; do
        need "the program $program" command -v "$program"
    done
}

# Names all that is lacking at once, because a build takes long.
stop_if_lacking() {
    [ "${#lacking[@]}" != 0 ] || return 0
    echo "$0: nothing was built, because this machine lacks:" >&2
    printf '  %s\n' "${lacking[@]}" | sort --unique >&2
    exit 1
}

is_native() { [ "$1" = "$(uname -m)" ]; }

is_static() {
    local headers
    headers=$(readelf --program-headers "$1") && [[ $headers != *INTERP* ]]
}

# emulator_of ARCH: the path of a QEMU that is static, so that it runs in an image without libraries.
emulator_of() {
    local path
    path=$(command -v "qemu-$1-static" || command -v "qemu-$1") && is_static "$path" && realpath "$path"
}

compilers_llvm() { rustc --version --verbose | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p'; }

# The path of an llvm-profdata. Only that of the compiler's own LLVM is sure to read its counts, and to write what it reads.
find_profdata() {
    local llvm candidate
    llvm=$(compilers_llvm)
    for candidate in "$(rustc --print target-libdir)/../bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata; do
        [[ $("$candidate" --version 2> /dev/null) == *"LLVM version $llvm."* ]] && command -v "$candidate" && return
    done
    return 1
}

# need_for_profile OTHERWISE: the tools of deploy/build-profiled. OTHERWISE says how to build without them.
need_for_profile() {
    local llvm
    llvm=$(compilers_llvm 2> /dev/null) || true
    local sources="run \`rustup component add llvm-tools\`, or put that of conda-forge's llvm-tools on the path"
    need "an llvm-profdata of the compiler's LLVM $llvm: $sources. $1 builds a slower program without it" find_profdata
    need "curl 7.82 or newer, for the training" curl --json '' --version
}

# need_for_packages ARCH PROGRAM: the tools for packing this program, and for building it if PROGRAM is empty.
need_for_packages() {
    local target=$1-unknown-linux-gnu
    need_programs dpkg-deb gzip readelf tar
    need "a Docker engine that you may use" docker version
    need "the public CAs in $ca_roots, or in the file that CA_ROOTS names" test -r "$ca_roots"
    if is_native "$1"; then
        need_programs strip
    else
        need_programs "$1-linux-gnu-strip"
        need "a static qemu-$1, as in Debian's qemu-user-static" emulator_of "$1"
    fi
    [ -z "$2" ] || return 0
    need_programs cargo cc
    if is_native "$1"; then
        [ -n "$without_profile" ] || need_for_profile "The option --without-profile"
        return
    fi
    need "$1-linux-gnu-gcc with its C library" "$1-linux-gnu-gcc" -fsyntax-only -include stdio.h -x c /dev/null
    need "Rust's library for $1: run \`rustup target add $target\`" test -d "$(rustc --print target-libdir --target "$target")"
}
