//! Rotating a password, and the right to make backups.

use super::super::sessions::Stream;
use super::*;
use holdfast_messages::pb::holdfastpb::accounts_client::AccountsClient;
use holdfast_messages::pb::holdfastpb::journal_client::JournalClient;
use holdfast_messages::pb::holdfastpb::{
    Account, AllowBackupsRequest, NoteBackupRequest, RotatePasswordRequest,
};

const OLD: &str = "u's password";

async fn rotate(channel: &Channel, password: &str, keep_old_seconds: u64) -> Result<Account, Code> {
    let root = token(channel, "root", "root's password").await.unwrap();
    let request =
        RotatePasswordRequest { name: "u".into(), password: password.into(), keep_old_seconds };
    let answer = AccountsClient::new(channel.clone()).rotate_password(by(&root, request)).await;
    answer.map(|it| it.into_inner()).map_err(|status| status.code())
}

#[tokio::test]
async fn the_tokens_of_an_old_password_end_with_it_and_those_of_the_new_one_stay() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, [7; 32]).unwrap();
    let signed = format!("--auth-token=jwt,priv-key={},sign-method=HS256", key.path().display());
    for kind in ["--auth-token=simple", &signed] {
        let members = cluster(1, &[FLAGS[0], kind]).await;
        let (member, node, channel) = (&members[0], members[0].node(), members[0].connect().await);
        latest(member).await;
        let (_, earlier) = guard(&channel).await;
        let mut sessions = vec![(Stream::open_as(member, &earlier).await, earlier)];
        let first = rotate(&channel, "new", 3_600).await.unwrap();
        for password in [OLD, "new"] {
            let token = token(&channel, "u", password).await.unwrap();
            sessions.push((Stream::open_as(member, &token).await, token));
        }
        let checks = node.logins.password_checks();
        for password in [OLD, "new"] {
            token(&channel, "u", password).await.unwrap();
        }
        assert_eq!(node.logins.password_checks(), checks, "both passwords are cached");
        let repeated = rotate(&channel, "new", 7_200).await.unwrap();
        assert_eq!(repeated.old_password_ends_unix_seconds, first.old_password_ends_unix_seconds);
        assert_eq!((repeated.sessions_with_old_password, repeated.old_sessions.len()), (2, 2));
        assert_eq!(rotate(&channel, "third", 60).await, Err(Code::FailedPrecondition));

        let attached = async |epoch| {
            let mut accepted = Vec::new();
            for (stream, token) in &sessions {
                accepted.push(Stream::attach(member, token, stream.lease, epoch).await.is_ok());
            }
            accepted
        };
        assert_eq!(attached(2).await, [true; 3]);
        let replaced_at = node.logins.auth().revision();
        apply(node, AuthChange::UserEndOldPassword { name: "u".into(), replaced_at }).await;
        assert_eq!(attached(3).await, [false, false, true]);
        token(&channel, "u", OLD).await.unwrap_err();
        let written = KvClient::new(channel).put(by(&sessions[2].1, put("rw"))).await;
        assert_eq!(written.is_ok(), kind != signed, "any change of users voids a signed token");
    }
}

#[tokio::test]
async fn the_next_leader_ends_an_old_password_at_its_deadline() {
    let mut members = cluster(3, &FLAGS).await;
    latest(&members[0]).await;
    let channel = members[0].connect().await;
    let (_, user) = guard(&channel).await;
    for (password, seconds) in [("", 1), ("new", 0), ("new", u64::MAX)] {
        assert_eq!(rotate(&channel, password, seconds).await, Err(Code::InvalidArgument));
    }
    let deadline = rotate(&channel, "new", 3).await.unwrap().old_password_ends_unix_seconds;
    let leader = members.iter().position(|it| it.node().replica.role().leading.is_some()).unwrap();
    members.remove(leader).kill().await;
    for member in &members {
        let has_ended =
            || member.node().logins.auth().user("u").is_some_and(|it| it.old_password.is_none());
        member.node().reader.read_barrier().await.unwrap();
        eventually(member.node(), "the old password ends", || has_ended().then_some(())).await;
        assert!(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() >= deadline);
        let read = KvClient::new(member.connect().await).range(by(&user, get("rw"))).await;
        assert_eq!(read.unwrap_err().code(), Code::Unauthenticated);
    }
}

#[tokio::test]
async fn the_right_to_make_backups_allows_nothing_else() {
    let members = cluster(1, &FLAGS).await;
    let channel = members[0].connect().await;
    let (root, user) = guard(&channel).await;
    let mut accounts = AccountsClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let (mut kv, mut journal) = (KvClient::new(channel.clone()), JournalClient::new(channel));
    for allowed in [false, true, false] {
        let allow = || AllowBackupsRequest { name: "u".into(), allowed };
        let account = accounts.allow_backups(by(&root, allow())).await.unwrap().into_inner();
        let saved = maintenance.snapshot(by(&user, SnapshotRequest {})).await;
        let noted = journal.note_backup(by(&user, NoteBackupRequest {})).await;
        assert_eq!([account.may_back_up, saved.is_ok(), noted.is_ok()], [allowed; 3]);
        for answer in [
            outcome(kv.put(by(&user, put("other"))).await),
            outcome(kv.compact(by(&user, CompactionRequest::default())).await),
            outcome(maintenance.defragment(by(&user, DefragmentRequest {})).await),
            outcome(accounts.allow_backups(by(&user, allow())).await),
            outcome(accounts.rotate_password(by(&user, RotatePasswordRequest::default())).await),
            outcome(
                accounts.list_accounts(by(&user, holdfastpb::ListAccountsRequest::default())).await,
            ),
        ] {
            assert!(answer.starts_with("PermissionDenied"), "{answer}");
        }
    }
}
