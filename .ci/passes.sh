# The record of the stages that have passed, from which the long tiers resume. Sourced by .ci/run.
#
# A pass holds for the same files, compiler and settings. Its file has the lines that the stage has left out.
# shellcheck shell=bash

# A hash of the compiler's version and of all files that Git does not ignore, whether they are committed or not.
sources_hash() {
    {
        rustc --version
        # Without Git a change would go unnoticed, so no two hashes may be equal.
        git rev-parse --is-inside-work-tree || echo "$SRANDOM"
        # The error for a deleted file is a part of the hash.
        git ls-files -z --cached --others --exclude-standard | sort -z | xargs -0 -r sha256sum || true
    } 2>&1 | sha256sum | cut -c 1-16
}

# A hash of the variables that scale or seed a test. Their names are found where stages and tests read them.
settings_hash() {
    local names
    names=$(grep -rhoE '\$\{[A-Z_]+:|(size|var)\("[A-Z_]+"' .ci/stages.sh tests | grep -oE '[A-Z_]+' | paste -s -d '|')
    env | sed -nE "/^($names|ETCD|HOLDFAST_\w+)=/p" | sort | sha256sum | cut -c 1-8
}

sources=$(sources_hash)
passes=$CARGO_TARGET_DIR/passed/$sources-$(settings_hash)

# record_pass STAGE LOG: does nothing after an edit, because the stage may have seen either version of the file.
record_pass() {
    if [ "$(sources_hash)" != "$sources" ]; then
        echo "=== $1 has passed, but will run again, because files have changed during this run: see git status"
        return
    fi
    mkdir -p "$passes"
    sed -n '/^left out: /p' "$2" > "$passes/$1"
}
