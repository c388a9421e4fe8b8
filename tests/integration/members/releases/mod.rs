//! The data of every earlier release can be opened.
//!
//! `tests/formats/golden/data/` has a folder for each release, made by its binary (`record.rs`):
//!
//! | file | |
//! | --- | --- |
//! | `cluster.m0` to `cluster.m2` | data directories of three members that were killed at the same time |
//! | `cluster.txt` | the answers of that release before that |
//! | `saved.holdsnap` | a snapshot of that cluster |
//! | `restored.m0`, `restored.txt` | a member restored from the snapshot, and its answers |
//! | `imported.m0`, `imported.txt` | a member made from a file of etcd, and its answers |
//!
//! Members of this build start with these directories, and must give the same answers.

mod answers;
mod files;
mod later;
mod older;
mod record;
mod sessions;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ::http::Uri;
use holdfast_harness::Release;

use super::*;
use holdfast_backup::new_cluster::{FirstRevision, NewMember, Pause, Plan};
use holdfast_backup::restore;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{AlarmMember, AlarmRequest, PutRequest};
use holdfast_raft::dial::{Dial, DialFuture};

/// Recorded clusters and their number of members.
const CLUSTERS: [(&str, usize); 3] = [("cluster", 3), ("restored", 1), ("imported", 1)];

/// The URLs of the recorded members. Their ids are derived from them.
fn peer_url(member: usize) -> String {
    format!("http://127.0.0.1:{}", 42_380 + member)
}

/// The folder with the files of `release`.
fn directory(release: Release) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/golden/data").join(release.name)
}

/// The revisions that the restore of a release's snapshot skips. From cluster version 1 on, a restored cluster also
/// skips to a revision that follows from the time, unless it is already beyond that.
fn bump_revision(release: Release) -> i64 {
    10_i64.pow(if release.cluster_version == 0 { 9 } else { 18 })
}

/// Connects to members under the URLs with which they were recorded.
#[derive(Clone, Default)]
struct Rerouted(Arc<Mutex<BTreeMap<String, SocketAddr>>>);

impl Dial for Rerouted {
    fn dial(&self, url: &Uri) -> DialFuture {
        let recorded = format!("http://{}", url.authority().unwrap());
        let address = self.0.lock().unwrap()[&recorded];
        Dialer(None).dial(&format!("http://{address}").parse().unwrap())
    }
}

/// Starts members. `fill` creates the data directory of each one.
async fn open(members: usize, fill: impl Fn(usize, &Path)) -> Vec<Running> {
    open_behind(&Rerouted::default(), members, fill).await
}

async fn open_behind(
    rerouted: &Rerouted,
    members: usize,
    fill: impl Fn(usize, &Path),
) -> Vec<Running> {
    let mut number = 0;
    cluster_of(members, &[], async |place| {
        place.peer_url = peer_url(number);
        rerouted.0.lock().unwrap().insert(place.peer_url.clone(), place.peer);
        place.dial = Arc::new(rerouted.clone());
        fill(number, &place.data.path().join("data"));
        number += 1;
    })
    .await
}

/// Compares the answers of each member with the recorded ones.
async fn compare(members: &[Running], release: Release, cluster: &str) {
    compare_edited(members, release, cluster, |recorded| recorded).await;
}

async fn compare_edited(
    members: &[Running],
    release: Release,
    cluster: &str,
    edit: impl Fn(String) -> String,
) {
    let recorded = directory(release).join(format!("{cluster}.txt"));
    let expected = edit(std::fs::read_to_string(&recorded).unwrap());
    // An import at cluster version 0 refused to list the history of locks. It now lists an empty one.
    let expected = expected.replace("    no history: Unimplemented\n", "");
    for member in members {
        // Only a cluster that was founded by 0.3.0 or later compacts by itself.
        let compacts = release.cluster_version >= 2 && cluster != "imported";
        assert_eq!(
            member.node().compactor.store_size().compacts,
            compacts,
            "{}",
            recorded.display()
        );
        latest(member).await;
        let mut found = answers::read(&member.connect().await, release).await;
        // These were recorded at cluster version 0, whose HashKV has another rule. Imports stayed there up to release 0.8.0.
        if release.cluster_version == 0 || (cluster == "imported" && release.cluster_version <= 5) {
            let view = member.node().replica.view();
            let [then, now] =
                [0, 1].map(|it| format!("hash {:08x}", view.hash_kv(0, it).unwrap().hash));
            found = found.replace(&now, &then);
        }
        let differs =
            expected.lines().zip(found.lines()).find(|(expected, found)| expected != found);
        assert_eq!(differs, None, "{}: expected, found", recorded.display());
        assert_eq!(expected.len(), found.len(), "{}: the rest of\n{found}", recorded.display());
    }
}

/// Disarms the recorded alarms, and writes a key.
async fn writes(member: &Running) {
    let channel = member.connect().await;
    let login = answers::log_in(&channel).await;
    let mut client = MaintenanceClient::with_interceptor(channel.clone(), login.clone());
    let alarms = client.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    for AlarmMember { member_id, alarm } in alarms {
        let action = AlarmAction::Deactivate.into();
        client.alarm(AlarmRequest { action, member_id, alarm }).await.unwrap();
    }
    let put = PutRequest { key: "written".into(), ..Default::default() };
    KvClient::with_interceptor(channel, login).put(put).await.unwrap();
}

#[tokio::test]
async fn members_start_with_the_data_of_each_release() {
    for release in Release::all() {
        for (name, members) in CLUSTERS {
            let packed = |member| directory(release).join(format!("{name}.m{member}"));
            let running = open(members, |member, data| files::unpack(&packed(member), data)).await;
            compare(&running, release, name).await;
            writes(&running[0]).await;
            if name == "cluster" && release.has_sessions() {
                sessions::continues(&running[0]).await;
            }
            futures::future::join_all(running.into_iter().map(Running::kill)).await;
        }
    }
}

#[tokio::test]
async fn a_snapshot_of_each_release_is_restored_with_the_same_result() {
    for release in Release::all() {
        let file = directory(release).join("saved.holdsnap");
        let has_pause = release.cluster_version >= 6;
        let members = open(1, |_, data| {
            let url = peer_url(0);
            let arguments = [
                "holdfast".to_owned(),
                "--name=m0".to_owned(),
                format!("--data-dir={}", data.display()),
                format!("--initial-advertise-peer-urls={url}"),
                format!("--initial-cluster=m0={url}"),
            ];
            let config = Program::try_parse_from(arguments).unwrap().server;
            let config = config.check_with([], 2).unwrap();
            let Settings { data_dir, identity, initial_members: members, .. } = settings(&config);
            let new = NewMember { data_dir, identity, members };
            let saved = restore::check(&file).unwrap().revision;
            let mut plan = Plan { pause: Pause::Exactly(Duration::ZERO), ..Plan::default() };
            match has_pause {
                true => plan.rebase.bump_revision = bump_revision(release),
                false => plan.first = FirstRevision::At(saved + bump_revision(release)),
            }
            restore::restore(&file, plan, &new, &mut |_| {}).unwrap();
        });
        let members = members.await;
        // A member that was restored without a pause must not be able to join this cluster.
        let own_id = format!("cluster {}", members[0].node().identity().cluster_id);
        let with_own_id = |recorded: String| {
            let id = recorded.lines().find(|line| line.starts_with("cluster ")).unwrap();
            assert_eq!(id == own_id, has_pause);
            recorded.replacen(id, &own_id, 1)
        };
        compare_edited(&members, release, "restored", with_own_id).await;
        writes(&members[0]).await;
        futures::future::join_all(members.into_iter().map(Running::kill)).await;
    }
}
