//! Everything that clients can read from a cluster, as text. Two releases must return the same text.
//!
//! Values that change in a restart are left out: terms, remaining times, addresses of clients.

use std::fmt::Write as _;

use futures::StreamExt;
use holdfast_harness::Release;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use super::super::*;
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::cluster_client::ClusterClient;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::*;
use holdfast_messages::pb::holdfastpb::inspector_client::InspectorClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    GetRequest, HistoryRequest, ListRequest, Lock, PastPlace, Place as LockPlace,
};
use holdfast_messages::pb::mvccpb::KeyValue;
use holdfast_messages::pb::mvccpb::event::EventType;

/// The password of `root` in the recorded clusters.
pub const PASSWORD: &str = "secret";

/// Longer values are represented by their length and checksum.
const MAX_VALUE_BYTES: usize = 40;

/// Adds the token of a login to each call, if there is one.
#[derive(Clone)]
pub struct Login(Option<AsciiMetadataValue>);

impl Login {
    /// Empty without authentication.
    pub fn token(&self) -> String {
        self.0.as_ref().map_or("", |token| token.to_str().unwrap()).to_owned()
    }
}

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Logs in as root, if authentication is enabled.
pub async fn log_in(channel: &Channel) -> Login {
    let root = AuthenticateRequest { name: "root".into(), password: PASSWORD.into() };
    match AuthClient::new(channel.clone()).authenticate(root).await {
        Ok(answer) => Login(Some(answer.into_inner().token.parse().unwrap())),
        Err(status) if status.code() == Code::FailedPrecondition => Login(None),
        Err(status) => panic!("{status}"),
    }
}

/// The answers of the member behind `channel`, as far as `release` could give them.
pub async fn read(channel: &Channel, release: Release) -> String {
    let login = log_in(channel).await;
    let mut text = String::new();
    let revision = keys(channel, &login, &mut text).await;
    history(channel, &login, revision, &mut text).await;
    leases(channel, &login, &mut text).await;
    locks(channel, &login, release, &mut text).await;
    users(channel, &login, &mut text).await;
    cluster(channel, &login, &mut text).await;
    text
}

fn shown(bytes: &[u8]) -> String {
    match bytes.len() {
        length if length > MAX_VALUE_BYTES => {
            format!("{length} bytes {:08x}", crc32fast::hash(bytes))
        }
        _ => format!("\"{}\"", bytes.escape_ascii()),
    }
}

fn pair(kv: &KeyValue) -> String {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
    let key = key.escape_ascii();
    let value = shown(value);
    format!(
        "{key} = {value} created {create_revision} changed {mod_revision} version {version} lease {lease:x}"
    )
}

async fn keys(channel: &Channel, login: &Login, text: &mut String) -> i64 {
    let mut kv = KvClient::with_interceptor(channel.clone(), login.clone());
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found = kv.range(all).await.unwrap().into_inner();
    let revision = found.header.unwrap().revision;
    writeln!(text, "revision {revision}, {} keys", found.count).unwrap();
    found.kvs.iter().for_each(|kv| writeln!(text, "    {}", pair(kv)).unwrap());
    revision
}

/// All events that are not compacted.
async fn history(channel: &Channel, login: &Login, revision: i64, text: &mut String) {
    let mut maintenance = MaintenanceClient::with_interceptor(channel.clone(), login.clone());
    let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner();
    let HashKvResponse { hash, compact_revision, hash_revision, .. } = hash;
    assert_eq!(hash_revision, revision, "there are no concurrent writes");
    writeln!(text, "history since {compact_revision}, hash {hash:08x}").unwrap();

    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: compact_revision.max(1),
        ..Default::default()
    };
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    let requests = [RequestUnion::CreateRequest(create), progress];
    let requests = requests.map(|union| WatchRequest { request_union: Some(union) });
    let requests = futures::stream::iter(requests).chain(futures::stream::pending());
    let mut watch = WatchClient::with_interceptor(channel.clone(), login.clone());
    let mut answers = watch.watch(requests).await.unwrap().into_inner();
    loop {
        let answer = within("events", answers.message()).await.unwrap().unwrap();
        assert!(!answer.canceled, "{}", answer.cancel_reason);
        let is_progress = answer.events.is_empty() && !answer.created;
        if is_progress && answer.header.is_some_and(|header| header.revision == revision) {
            break;
        }
        for event in &answer.events {
            let kv = event.kv.as_ref().unwrap();
            match event.r#type() {
                EventType::Put => writeln!(text, "    put {}", pair(kv)).unwrap(),
                EventType::Delete => {
                    let key = kv.key.escape_ascii();
                    writeln!(text, "    delete {key} changed {}", kv.mod_revision).unwrap();
                }
            }
        }
    }
}

async fn leases(channel: &Channel, login: &Login, text: &mut String) {
    let mut client = LeaseClient::with_interceptor(channel.clone(), login.clone());
    let leases = client.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    writeln!(text, "{} leases", leases.len()).unwrap();
    let mut ids: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    for id in ids {
        let ask = LeaseTimeToLiveRequest { id, keys: true };
        let lease = client.lease_time_to_live(ask).await.unwrap().into_inner();
        assert!((1..=lease.granted_ttl).contains(&lease.ttl), "{lease:?}");
        let keys: Vec<String> = lease.keys.iter().map(|key| shown(key)).collect();
        let keys = keys.join(" ");
        writeln!(text, "    {id:x} granted for {} s, keys {keys}", lease.granted_ttl).unwrap();
    }
}

async fn locks(channel: &Channel, login: &Login, release: Release, text: &mut String) {
    let mut client = LocksClient::with_interceptor(channel.clone(), login.clone());
    let list = client.list(ListRequest::default()).await.unwrap().into_inner();
    assert!(list.next.is_empty(), "all are in one answer");
    // A lock without a holder that was released by force is in no list.
    let names = list.locks.into_iter().map(|lock| lock.name).chain(["stuck".into()]);
    for name in names {
        let ask = GetRequest { name: name.clone() };
        let lock = client.get(ask).await.unwrap().into_inner().lock.unwrap();
        let Lock { holder, holders, waiters, waiting, forced, .. } = lock;
        writeln!(text, "lock {}, {waiting} wait", name.escape_ascii()).unwrap();
        for place in holder.iter().chain(&waiters) {
            writeln!(text, "    {}", standing(place)).unwrap();
        }
        for forced in forced {
            let (token, owner, by, reason) = (forced.token, forced.owner, forced.by, forced.reason);
            writeln!(text, "    taken from \"{owner}\" {token} by \"{by}\": {reason}").unwrap();
        }
        if release.has_sessions() {
            for LockPlace { token, weight, limit, slot, .. } in holders.iter().chain(&waiters) {
                writeln!(text, "    token {token} takes {weight} of {limit}, slot {slot:?}")
                    .unwrap();
            }
            past_places(channel, login, name, text).await;
        }
    }
}

async fn past_places(channel: &Channel, login: &Login, name: Bytes, text: &mut String) {
    let mut client = InspectorClient::with_interceptor(channel.clone(), login.clone());
    let history = client.history(HistoryRequest { name, limit: 0 }).await.unwrap().into_inner();
    for PastPlace { token, owner, held_ms, end, by, .. } in history.places {
        writeln!(text, "    past {token} \"{owner}\" held {held_ms} ms, end {end} by \"{by}\"")
            .unwrap();
    }
}

fn standing(place: &LockPlace) -> String {
    let LockPlace { position, key, token, lease, live, inferred, owner, client, .. } = place;
    let asked = place.asked.as_ref();
    let asked =
        asked.map(|it| format!(", asked by \"{}\": {}, told {}", it.by, it.reason, it.told));
    format!(
        "{position}. {} token {token} lease {lease:x} live {live} inferred {inferred} owner \
         \"{owner}\" at {client}{}",
        key.escape_ascii(),
        asked.unwrap_or_default()
    )
}

async fn users(channel: &Channel, login: &Login, text: &mut String) {
    let mut client = AuthClient::with_interceptor(channel.clone(), login.clone());
    let status = client.auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    let AuthStatusResponse { enabled, auth_revision, .. } = status;
    writeln!(text, "authentication {enabled}, revision {auth_revision}").unwrap();
    for name in client.user_list(AuthUserListRequest {}).await.unwrap().into_inner().users {
        let ask = AuthUserGetRequest { name: name.clone() };
        let roles = client.user_get(ask).await.unwrap().into_inner().roles;
        writeln!(text, "    user {name}, roles {}", roles.join(" ")).unwrap();
    }
    for role in client.role_list(AuthRoleListRequest {}).await.unwrap().into_inner().roles {
        let ask = AuthRoleGetRequest { role: role.clone() };
        writeln!(text, "    role {role}").unwrap();
        for perm in client.role_get(ask).await.unwrap().into_inner().perm {
            let (key, end) = (shown(&perm.key), shown(&perm.range_end));
            writeln!(text, "        {key} {end} {}", perm.perm_type).unwrap();
        }
    }
}

async fn cluster(channel: &Channel, login: &Login, text: &mut String) {
    let mut maintenance = MaintenanceClient::with_interceptor(channel.clone(), login.clone());
    let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    for AlarmMember { member_id, alarm } in alarms {
        writeln!(text, "alarm {alarm} of member {member_id:x}").unwrap();
    }
    let mut client = ClusterClient::with_interceptor(channel.clone(), login.clone());
    let list = client.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    let list = list.into_inner();
    writeln!(text, "cluster {:x}", list.header.unwrap().cluster_id).unwrap();
    for Member { id, name, peer_ur_ls, is_learner, .. } in list.members {
        let urls = peer_ur_ls.join(" ");
        writeln!(text, "    member {id:x} {name} at {urls}, learner {is_learner}").unwrap();
    }
}
