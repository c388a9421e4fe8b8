//! Members on unusual machines: odd disks, a silent name server, and the volumes of etcd's images.
//!
//! Each test is a script with its own mounts, network and processes.

use super::*;

/// A script has several starts of a member, and waits for its checks of the disk.
const SCRIPT_LIMIT: Duration = Duration::from_secs(100);

const FUNCTIONS: &str = r#"
    ip link set lo up
    trap 'cat log' EXIT
    start() {
        : > log
        ETCD_DATA_DIR=data "$holdfast" "$@" 2> log &
        member=$!
        until grep -q 'ready to serve' log; do kill -0 $member; sleep 0.1; done
    }
    stop() { kill $member; wait $member; }
    # The user owns the files, but lacks the privileges of root.
    unprivileged() { unshare --map-user 1 "$@"; }
    refused() {
        if unprivileged timeout 20 "$holdfast" --data-dir data 2> log; then exit 1; fi
        grep -F "$1" log
        test ! -e data/member.json
    }
    mkdir data
"#;

async fn succeeds(script: &str) {
    let folder = tempfile::tempdir().unwrap();
    let mut shell = Command::from(holdfast_harness::program::command("unshare".as_ref()));
    shell.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child"]);
    shell.args(["sh", "-exc", &format!("{FUNCTIONS}{script}")]);
    shell.env("holdfast", program()).current_dir(&folder).stdin(Stdio::null()).kill_on_drop(true);
    let status = tokio::time::timeout(SCRIPT_LIMIT, shell.status()).await.expect("the script ends");
    assert!(status.expect("unshare runs").success());
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_stopped_member_is_saved_from_files_that_cannot_be_written() {
    let script = r#"
        start
        "$holdfast" put key acknowledged
        mkdir disk
        mount --bind --read-only data disk
        if touch disk/probe; then exit 1; fi
        "$holdfast" snapshot save --data-dir disk early.db 2>&1 | grep 'in use'
        kill -KILL $member
        wait $member || true
        # A power cut can bring back the mark of a finished restore.
        touch data/unfinished-restore
        "$holdfast" snapshot save --data-dir disk mounted.db
        grep -q acknowledged mounted.db

        rm data/LOCK
        chmod -R a-w data
        trap 'chmod -R u+w data' EXIT
        unprivileged "$holdfast" snapshot save --data-dir data protected.db
        grep -q acknowledged protected.db
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_file_system_without_a_size_has_room() {
    succeeds(r#"mount -t ramfs none data; start; "$holdfast" put key value"#).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_member_outlasts_a_lack_of_inodes() {
    let script = r#"
        mount -t tmpfs -o size=600m,nr_inodes=400,mode=700 none data
        start
        "$holdfast" put key value
        mkdir data/others
        (cd data/others && touch $(seq $(($(stat --file-system --format %d .) - 30))))
        until "$holdfast" health | grep 'lacks inodes'; do sleep 0.1; done
        rm -r data/others
        until "$holdfast" put key again; do kill -0 $member; sleep 0.1; done
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn health_does_not_deny_the_locks_that_a_low_disk_still_grants() {
    let script = r#"
        mount -t tmpfs -o size=200m,mode=700 none data
        start
        "$holdfast" lock deploy -- true
        if "$holdfast" health > health; then exit 1; fi
        grep 'is unhealthy: .*disk' health
        if grep 'no lock' health; then exit 1; fi
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_stop_does_not_wait_for_a_silent_name_server() {
    let script = r#"
        ip link add near type veth peer name far
        ip address add 10.0.0.1/24 dev near
        ip link set near up
        ip link set far up
        ip neighbour add 10.0.0.2 lladdr 02:00:00:00:00:02 dev near
        # A look-up takes longer than the limit of this script.
        printf 'nameserver 10.0.0.2\noptions timeout:30 attempts:5\n' > resolv.conf
        echo 'hosts: files dns' > nsswitch.conf
        mount --bind resolv.conf /etc/resolv.conf
        mount --bind nsswitch.conf /etc/nsswitch.conf
        start
        "$holdfast" member add other --learner --peer-urls http://other.invalid:2380
        until ss --udp --numeric | grep 10.0.0.2:53; do sleep 0.1; done
        stop
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_first_start_in_the_image_refuses_an_unused_volume_of_etcd() {
    let script = r#"
        export HOLDFAST_ETCD_FOLDERS="$PWD/missing:$PWD/bitnami/etcd:$PWD/bitnami"
        mkdir -p bitnami/etcd/data bitnami/etcd/lost+found
        chmod 0 bitnami/etcd/data
        refused "$PWD/bitnami/etcd is mounted"
        chmod 700 bitnami/etcd/data
        touch bitnami/etcd/data/file
        refused migrate.md
        # Under Compose, a replacement has the flags of a founder, and must not be restored.
        grep 'replaces one in a running cluster' log
        "$holdfast" check --data-dir data 2>&1 | grep migrate.md

        # A member that joins a cluster does not begin empty.
        ETCD_INITIAL_CLUSTER_STATE=existing "$holdfast" check --data-dir data > log 2>&1 || true
        grep 'warning: .* is mounted' log
        if grep migrate.md log; then exit 1; fi

        # A member that uses the volume has nothing to report.
        ln -s bitnami/etcd link
        start --data-dir link/own
        stop
        if grep 'is mounted' log; then exit 1; fi

        # An empty volume causes a warning, and so does any volume once the member has data.
        rm -r bitnami/etcd/data/file bitnami/etcd/own
        for _ in empty filled; do
            start
            stop
            test "$(grep -c "$PWD/bitnami.* is mounted" log)" = 1
            touch bitnami/etcd/data/file
        done
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_first_start_refuses_a_volume_of_etcd_as_its_data_directory() {
    let script = r#"
        for place in data data/default.etcd data/data; do
            mkdir -p $place/member/snap
            touch $place/member/snap/db
            refused "$place/member/snap/db has the data of an etcd member"
            chmod 0 $place/member
            refused "$place/member/snap/db has the data of an etcd member"
            chmod 700 $place/member
            rm -r data/*
        done
    "#;
    succeeds(script).await;
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn beside_the_password_of_bitnamis_image_a_member_starts_only_with_logins() {
    let script = r#"
        export ETCD_ROOT_PASSWORD=made-up
        is_faulty() {
            if "$holdfast" check --data-dir data > log; then exit 1; fi
            grep '^fault: .*ETCD_ROOT_PASSWORD' log
        }
        refused 'has no effect, so this member would admit'
        is_faulty

        ETCD_ROOT_PASSWORD= start
        "$holdfast" status | grep '^auth  *off'
        until grep -qs '"is_open":true' data/cluster.json; do sleep 0.1; done
        stop
        is_faulty
        if timeout 20 "$holdfast" --data-dir data 2> log; then exit 1; fi
        grep 'has no effect, so this member would admit' log

        ETCD_ROOT_PASSWORD= start
        "$holdfast" user add root:made-up
        "$holdfast" auth enable
        until grep -qs '"is_open":false' data/cluster.json; do sleep 0.1; done
        stop
        "$holdfast" check --data-dir data
        start
        "$holdfast" status --json | grep '"authEnabled":true'
        stop
    "#;
    succeeds(script).await;
}
