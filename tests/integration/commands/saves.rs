//! `snapshot save` delivers what it reports: current data, to any kind of target, beside other saves.

use std::fs::{self, File};
use std::path::Path;
use std::process::Output;

use futures::future::join_all;
use holdfast_harness::Cluster;
use holdfast_messages::pb::etcdserverpb::PutRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::outages::behind_peer_proxies;
use crate::{LIMIT, code, holdfast, is_etcd, member, program};

/// A member with one key.
async fn filled() -> (Cluster, String) {
    let (cluster, at) = member().await;
    let put = PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
    KvClient::new(cluster.channel(0)).put(put).await.expect("a put");
    (cluster, at)
}

async fn save(at: &str, dir: &Path, arguments: &[&str]) -> Output {
    let output =
        holdfast(at, &[&["snapshot", "save"], arguments].concat()).current_dir(dir).output();
    tokio::time::timeout(LIMIT, output).await.expect("the process exits").expect("the program runs")
}

async fn assert_has_the_key(file: &Path) {
    let status = Command::new(program())
        .args(["snapshot", "status", "--json"])
        .arg(file)
        .output()
        .await
        .unwrap();
    assert_eq!(code(&status), Some(0), "{}", file.display());
    assert_eq!(serde_json::from_slice::<Value>(&status.stdout).unwrap()["totalKey"], 1);
}

fn names(dir: &Path) -> Vec<String> {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test]
async fn the_bytes_arrive_at_every_kind_of_target() {
    let (_cluster, at) = filled().await;
    for script in [
        "save - > out",
        "save - | cat > out",
        "ln -s /proc/self/fd/1 link; save link | cat > out; test -L link",
        "ln -s /proc/self/fd/3 link; save link 3> out; test -L link",
        "mkfifo pipe; cat pipe > out & save pipe; wait; test -p pipe",
        "ln -s out link; save link; test -L link",
        "save --keep 2 new/folder/; mv new/folder/* out",
    ] {
        let dir = TempDir::new().unwrap();
        let script =
            format!(r#"set -e; save() {{ "$0" snapshot save --endpoints {at} "$@"; }}; {script}"#);
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(program()).current_dir(dir.path()).kill_on_drop(true);
        let output = tokio::time::timeout(LIMIT, command.output()).await.expect(&script).unwrap();
        assert_eq!(code(&output), Some(0), "{script}");
        assert_has_the_key(&dir.path().join("out")).await;
    }
}

#[tokio::test]
async fn a_cluster_that_has_lost_its_data_keeps_the_backup_from_before() {
    if is_etcd() {
        return;
    }
    let (mut cluster, at) = filled().await;
    let dir = TempDir::new().unwrap();
    let saved_twice = async || {
        for _ in 0..2 {
            assert_eq!(code(&save(&at, dir.path(), &["backup.db"]).await), Some(0));
        }
        names(dir.path()).len()
    };
    assert_eq!(saved_twice().await, 1);
    // Each new cluster has the same flags, and so the same id.
    for files in [2, 3] {
        cluster.kill(0);
        fs::remove_dir_all(cluster.data_dir(0)).unwrap();
        cluster.restart(0).await;
        assert_eq!(saved_twice().await, files);
        assert_has_the_key(&dir.path().join("backup.db.earlier-1")).await;
    }
    fs::write(dir.path().join("backup.db"), "damaged").unwrap();
    assert_eq!(saved_twice().await, 4);
}

#[tokio::test]
async fn a_target_that_takes_no_bytes_is_a_failure() {
    let (_cluster, at) = filled().await;
    let mut command = holdfast(&at, &["snapshot", "save", "-"]);
    let dir = TempDir::new().unwrap();
    let status =
        command.current_dir(dir.path()).stdout(File::create("/dev/full").unwrap()).status().await;
    assert_eq!(status.unwrap().code(), Some(1));
}

/// Forwards connections to `at`, and changes bits in the value of [`filled`] on their way back. Returns its address.
async fn damaging_proxy(at: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut responses, mut to_member) =
                TcpStream::connect(&at).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_member).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = responses.read(&mut buffer).await {
                    if let Some(run) = buffer[..length].chunks_mut(64).find(|it| *it == [7; 64]) {
                        run[32] ^= 1;
                    }
                    to_client.write_all(&buffer[..length]).await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    address
}

#[tokio::test]
async fn a_damaged_download_reaches_no_target_and_removes_no_backup() {
    let (_cluster, at) = filled().await;
    let dir = TempDir::new().unwrap();
    assert_eq!(code(&save(&at, dir.path(), &["."]).await), Some(0));
    let (kept, damaging) = (names(dir.path()), damaging_proxy(at).await);
    for arguments in [&[kept[0].as_str()][..], &["--keep=1", "."], &["-"]] {
        let refused = save(&damaging, dir.path(), arguments).await;
        assert_eq!((code(&refused), refused.stdout.len()), (Some(1), 0), "{arguments:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("damaged"), "{arguments:?}");
        assert_eq!(names(dir.path()), kept);
        assert_has_the_key(&dir.path().join(&kept[0])).await;
    }
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn the_memory_of_a_save_does_not_grow_with_the_leased_keys() {
    use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
    use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;

    let (cluster, at) = filled().await;
    let peak_kib = async || {
        let mut command = holdfast(&at, &["snapshot", "save", "-"]);
        let mut child = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
        // The file is verified before its first byte arrives, and the full pipe keeps the process alive.
        let first_byte = child.stdout.as_mut().unwrap().read_u8();
        tokio::time::timeout(LIMIT, first_byte).await.expect("it writes").unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", child.id().unwrap())).unwrap();
        assert!(child.wait_with_output().await.unwrap().status.success());
        let peak = status.split("VmHWM:").nth(1).and_then(|rest| rest.split_whitespace().next());
        peak.unwrap().parse::<u64>().unwrap()
    };
    let small_kib = peak_kib().await;
    let grant = LeaseGrantRequest { id: 1, ttl: 600 };
    LeaseClient::new(cluster.channel(0)).lease_grant(grant).await.expect("a lease");
    for number in 0..128 {
        let put =
            PutRequest { key: vec![number; 256 << 10].into(), lease: 1, ..Default::default() };
        KvClient::new(cluster.channel(0)).put(put).await.expect("a put");
    }
    // The keys take 32 MiB, and several times that in a state machine. Buffers of the connection take up to 12 MiB.
    let large_kib = peak_kib().await;
    assert!(large_kib < small_kib + (40 << 10), "{small_kib} KiB have become {large_kib} KiB");
}

#[tokio::test]
async fn saves_at_the_same_time_all_deliver() {
    let (_cluster, at) = filled().await;
    // More than a member sends at a time.
    const SAVES: usize = 6;
    for (arguments, files) in [(&["same.db"][..], 1), (&["."], SAVES), (&["--keep=1", "."], 1)] {
        let dir = TempDir::new().unwrap();
        for output in join_all((0..SAVES).map(|_| save(&at, dir.path(), arguments))).await {
            assert_eq!(code(&output), Some(0), "{arguments:?}");
        }
        let names = names(dir.path());
        assert_eq!(names.len(), files, "{arguments:?}: {names:?}");
        for name in names {
            assert_has_the_key(&dir.path().join(name)).await;
        }
    }
}

#[tokio::test]
async fn a_member_without_a_majority_is_not_saved() {
    let (mut cluster, mut proxies) = behind_peer_proxies(3, &[]).await;
    // The others no longer reach the first member, so it misses the key.
    cluster.kill(0);
    drop(proxies.remove(0));
    cluster.wait_until_serving(1).await;
    let put = PutRequest { key: "k".into(), ..Default::default() };
    KvClient::new(cluster.channel(1)).put(put).await.expect("a put");
    if is_etcd() {
        // A member of etcd also receives entries over the connections that it opens itself.
        proxies.iter().for_each(|proxy| proxy.break_after(std::iter::repeat_n(0, 100_000)));
    }
    cluster.spawn(0);
    let (at, other) = (cluster.endpoint(0), cluster.endpoint(1));
    let dir = TempDir::new().unwrap();
    assert_eq!(code(&save(&at, dir.path(), &["saved"]).await), Some(1));
    assert_eq!(names(dir.path()), [""; 0]);
    assert_eq!(code(&save(&format!("{at},{other}"), dir.path(), &["saved"]).await), Some(0));
    assert_has_the_key(&dir.path().join("saved")).await;
}

#[tokio::test]
async fn the_right_to_back_up_is_enough_to_save_and_to_confirm() {
    let (_cluster, at) = filled().await;
    let succeed = async |arguments: &[&str]| {
        let output = holdfast(&at, arguments).output().await.expect("the program runs");
        assert_eq!(code(&output), Some(0), "{arguments:?}");
        output.stdout
    };
    succeed(&["user", "add", "root:secret"]).await;
    succeed(&["user", "add", "saver:secret"]).await;
    succeed(&["auth", "enable"]).await;
    let dir = TempDir::new().unwrap();
    let arguments = ["saved", "--user=saver:secret"];

    let refused = save(&at, dir.path(), &arguments).await;
    assert_eq!(code(&refused), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("permission denied"), "{refused:?}");
    assert_eq!(names(dir.path()), [""; 0]);
    if is_etcd() {
        // etcd has no such right.
        return;
    }
    assert!(String::from_utf8_lossy(&refused.stderr).contains("grant-backups"), "{refused:?}");

    succeed(&["user", "grant-backups", "saver", "--user=root:secret"]).await;
    assert_eq!(code(&save(&at, dir.path(), &arguments).await), Some(0));
    assert_has_the_key(&dir.path().join("saved")).await;
    let status: Value = serde_json::from_slice(&succeed(&["status", "--json"]).await).unwrap();
    assert!(status["lastBackupAt"].is_u64(), "{status}");
}

#[tokio::test]
async fn only_a_save_without_history_has_the_size_of_the_live_data() {
    let (mut cluster, at) = filled().await;
    for _ in 0..3 {
        let put =
            PutRequest { key: "k".into(), value: vec![8; 1 << 20].into(), ..Default::default() };
        KvClient::new(cluster.channel(0)).put(put).await.expect("a put");
    }
    let dir = TempDir::new().unwrap();
    let saved_mib = async |options: &[&str]| {
        assert_eq!(code(&save(&at, dir.path(), &[options, &["saved"]].concat()).await), Some(0));
        assert_has_the_key(&dir.path().join("saved")).await;
        dir.path().join("saved").metadata().unwrap().len() >> 20
    };
    let short_mib = saved_mib(&["--no-history"]).await;
    if is_etcd() {
        // etcd sends its history anyway.
        return;
    }
    assert_eq!((short_mib, saved_mib(&[]).await), (1, 4));
    cluster.terminate(0, LIMIT).await;
    let stopped = format!("--data-dir={}", cluster.data_dir(0).display());
    assert_eq!(saved_mib(&["--no-history", &stopped]).await, 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_save_leaves_the_room_of_a_member_and_gives_up_only_older_files_for_it() {
    let (_cluster, at) = filled().await;
    // Two files fit above 256 MiB, and three do not. At the end, the same holds for the ample 320 MiB.
    let with_removals = r#"for day in 1 2 3 4; do save --keep 14 daily/; done
        test "$(ls daily | wc -l)" = 2
        save plain.db && exit 9
        save - > piped.db && exit 9
        rm "daily/$(ls daily | head -n 1)"
        kept=$(ls daily)
        head -c 1200k /dev/zero > foreign
        save --keep 14 daily/ && exit 9
        test "$(ls daily)" = "$kept"
        save --use-all-space plain.db
        rm plain.db foreign; mount -o remount,size=323m "$1"
        for day in 1 2; do save --keep 14 daily/; done
        test "$(ls daily | wc -l)" = 2"#;
    // etcd does not name its cluster before the download, so no file is known to be an older one of it.
    let without_removals = r#"for day in 1 2; do save --keep 14 daily/; done
        kept=$(ls daily)
        save --keep 14 daily/ && exit 9
        test "$(ls daily)" = "$kept"
        save --use-all-space --keep 14 daily/"#;
    let (steps, refusals, removals) =
        if is_etcd() { (without_removals, 1, 0) } else { (with_removals, 3, 3) };
    let script = format!(
        r#"set -ex; mount -t tmpfs -o size=259m none "$1"; cd "$1"
        save() {{ "$0" snapshot save --endpoints {at} "$@"; }}
        {steps}"#
    );
    let (dir, mut command) = (TempDir::new().unwrap(), Command::new("unshare"));
    command
        .args(["--mount", "sh", "-c", &script])
        .arg(program())
        .arg(dir.path())
        .kill_on_drop(true);
    let output = tokio::time::timeout(LIMIT, command.output()).await.expect("it ends").unwrap();
    assert_eq!(code(&output), Some(0));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(errors.matches("256 MiB must stay free").count(), refusals, "{errors}");
    assert_eq!(errors.matches("warning: removed").count(), removals, "{errors}");
}
