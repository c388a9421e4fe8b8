# The one checkout in which all stages run. Sourced by .ci/run.
#
# Cargo reuses a build only at the same path, and only if the files keep their times. So each run copies the files that
# differ into a checkout in the cache. An edit during the run then changes nothing that is being tested.
# shellcheck shell=bash

# update_checkout FROM TO: gives TO exactly the files of FROM that Git does not ignore, committed or not, and its history.
update_checkout() (
    local from=$1 to=$2 tree
    git init --quiet "$to"
    cd "$to" || exit
    # A source archive has no history. The tests that need it are then left out, or say so.
    if [ -e "$from/.git" ] && git -C "$from" rev-parse --quiet --verify HEAD > /dev/null; then
        git fetch --quiet --update-shallow "$from" HEAD
        git update-ref HEAD FETCH_HEAD
    fi
    # With a new index, Git reads each file instead of trusting its time.
    local index=$to/.git/source-index
    rm -f "$index"
    GIT_INDEX_FILE=$index git -C "$from" --git-dir "$to/.git" --work-tree . add --all
    tree=$(GIT_INDEX_FILE=$index git write-tree)
    git read-tree --reset -u "$tree"
    git clean --quiet -ffdx
    # .ci/released looks there for the released programs.
    ln --symbolic --force --no-dereference "$from/../shared" "$to/../shared"
)
