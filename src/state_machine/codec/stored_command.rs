//! The forms in which commands are stored in the log.
//!
//! bincode numbers the variants of an enum and names no field, so a stored form never changes: a command that gains a
//! field gains a form. Decoding converts each form to its [`Command`], and encoding picks the oldest form with the same
//! effect. No other module sees the difference.
//!
//! | command | forms |
//! | --- | --- |
//! | `Write` | `Put`, `DeleteRange` or `Txn`; `Fenced` with fences; `WriteFrom` with an address; `FencedShared` with shared fences; `Numbered` |
//! | `Join` | `JoinWithClaim`; `Enqueue` or `Join` without a claim; `LabelledJoin` |
//! | `Release` | `ReleaseFrom`; `Release` without an address |
//! | `LeaseRevoke`, `Unlock`, `Leave`, `ReleaseHold` | `Ending`; the form of the same name without an address |
//! | `LeaseGrant` | `LeaseGrant`; `LeaseGrantForLock` |
//!
//! A form borrows from its command while it is encoded, and is moved into it when it is decoded, so neither direction
//! allocates. The order of all variants and fields in this file is the format: append variants, and change nothing else.

use std::borrow::Cow::{self, Borrowed};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    ACCOUNTS_SINCE, ANNOTATIONS_SINCE, AlarmAction, AlarmKind, Annotation, AuthChange, Claim,
    ClusterVersion, Command, DROP_TOMBSTONES_SINCE, ENDINGS_SINCE, Enter, ExpiredLease, Fence,
    Force, GivenUpHold, Join, KvWrite, LASTING_SESSIONS_SINCE, NOTES_SINCE, Note, OLDEST_LOGIN,
    OWNERS_SINCE, Proclaim, RECEIPTS_SINCE, Relax, Release, ReleaseHold, RequestRelease,
    SESSIONS_SINCE, SessionAction, SessionCommand, UNREPORTED_GRANTS_SINCE, Write, WriteNumber,
};
use holdfast_base::types::{LeaseId, MemberId};
use holdfast_mvcc::{DeleteRange, Put, Txn};

#[derive(Serialize, Deserialize)]
enum StoredCommand<'a> {
    Put(Cow<'a, Put>),
    DeleteRange(Cow<'a, DeleteRange>),
    Txn(Cow<'a, Txn>),
    Compact {
        revision: i64,
    },
    LeaseGrant {
        id: LeaseId,
        ttl_seconds: i64,
    },
    LeaseRevoke {
        id: LeaseId,
    },
    LeaseRenew {
        ids: Cow<'a, [LeaseId]>,
    },
    LeaseExpire {
        term: u64,
        leases: Cow<'a, [ExpiredLease]>,
    },
    Tick,
    Enqueue(StoredEnqueue<'a>),
    Leave {
        key: Cow<'a, Bytes>,
        create_revision: i64,
    },
    Unlock {
        key: Cow<'a, Bytes>,
    },
    PublishMember {
        id: MemberId,
        name: Cow<'a, str>,
        client_urls: Cow<'a, [String]>,
    },
    Proclaim(Cow<'a, Proclaim>),
    Fenced(StoredWrite<'a>),
    Join(StoredJoin<'a>),
    Release(StoredRelease<'a>),
    RequestRelease(Cow<'a, RequestRelease>),
    AckReleaseRequest {
        key: Cow<'a, Bytes>,
        create_revision: i64,
    },
    Alarm(AlarmAction),
    Auth(Cow<'a, AuthChange>),
    JoinWithClaim {
        claim: Cow<'a, Claim>,
        join: JoinKind<'a>,
    },
    Withdraw {
        key: Cow<'a, Bytes>,
        create_revision: i64,
        claim: Cow<'a, Claim>,
    },
    ReleaseHold(StoredHold<'a>),
    RaiseVersion(ClusterVersion),
    WriteFrom {
        client: Cow<'a, str>,
        write: StoredWrite<'a>,
    },
    ReleaseFrom {
        release: StoredRelease<'a>,
        lease: LeaseId,
        client: Cow<'a, str>,
    },
    DropTombstones,
    Session {
        lease: LeaseId,
        epoch: u64,
        action: StoredAction<'a>,
    },
    FencedShared {
        shared: Cow<'a, [Fence]>,
        client: Cow<'a, str>,
        write: StoredWrite<'a>,
    },
    ExpireRequests(Cow<'a, [(ExpiredLease, u64)]>),
    Note(Cow<'a, Note>),
    LeaseGrantForLock {
        id: LeaseId,
        ttl_seconds: i64,
    },
    Ending(Ending<'a>),
    Numbered {
        number: WriteNumber,
        shared: Cow<'a, [Fence]>,
        client: Cow<'a, str>,
        write: StoredWrite<'a>,
    },
    LabelledJoin {
        label: Cow<'a, str>,
        claim: Cow<'a, Option<Claim>>,
        join: JoinKind<'a>,
    },
}

#[derive(Serialize, Deserialize)]
struct StoredWrite<'a> {
    fences: Cow<'a, [Fence]>,
    op: Cow<'a, KvWrite>,
}

#[derive(Serialize, Deserialize)]
enum JoinKind<'a> {
    Enqueue(StoredEnqueue<'a>),
    Join(StoredJoin<'a>),
    EnqueueFrom { enqueue: StoredEnqueue<'a>, client: Cow<'a, str> },
}

#[derive(Serialize, Deserialize)]
struct StoredEnqueue<'a> {
    name: Cow<'a, Bytes>,
    lease: LeaseId,
    value: Cow<'a, Bytes>,
    rewrite: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredJoin<'a> {
    enqueue: StoredEnqueue<'a>,
    owner: Cow<'a, str>,
    client: Cow<'a, str>,
    owns_lease: bool,
    only_if_free: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredRelease<'a> {
    name: Cow<'a, Bytes>,
    token: i64,
    forced: Cow<'a, Option<Force>>,
}

#[derive(Serialize, Deserialize)]
struct StoredHold<'a> {
    name: Cow<'a, Bytes>,
    token: i64,
    hold: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
enum Ending<'a> {
    Call { client: Cow<'a, str>, call: EndingCall<'a> },
    GivenUp(Cow<'a, [GivenUpHold]>),
}

#[derive(Serialize, Deserialize)]
enum EndingCall<'a> {
    LeaseRevoke { id: LeaseId },
    Unlock { key: Cow<'a, Bytes> },
    Leave { key: Cow<'a, Bytes>, create_revision: i64 },
    ReleaseHold(StoredHold<'a>),
    Crash { id: LeaseId },
}

#[derive(Serialize, Deserialize)]
enum StoredAction<'a> {
    Open { ttl_seconds: i64, owner: Cow<'a, str>, client: Cow<'a, str> },
    Attach { client: Cow<'a, str> },
    Enter(Cow<'a, Enter>),
    Leave { id: u64 },
    Relax(Cow<'a, Relax>),
    Detach,
    Close,
    RememberLogin { token_sha256: [u8; 32] },
    RememberLoginAt { token_sha256: [u8; 32], auth_revision: u64 },
    DetachUnreported { ids: Cow<'a, [u64]> },
    AnnotatedEnter(Cow<'a, Enter>, Cow<'a, Annotation>),
}

impl Command {
    /// The first cluster version in which the command may be proposed. Earlier releases cannot read it.
    pub fn since(&self) -> u32 {
        StoredCommand::from(self).since()
    }
}

impl StoredCommand<'_> {
    fn since(&self) -> u32 {
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact { .. }
            | Self::LeaseGrant { .. }
            | Self::LeaseRevoke { .. }
            | Self::LeaseRenew { .. }
            | Self::LeaseExpire { .. }
            | Self::Tick
            | Self::Enqueue(_)
            | Self::Leave { .. }
            | Self::Unlock { .. }
            | Self::PublishMember { .. }
            | Self::Proclaim(_)
            | Self::Join(_)
            | Self::Release(_)
            | Self::RequestRelease(_)
            | Self::AckReleaseRequest { .. }
            | Self::JoinWithClaim { .. }
            | Self::Withdraw { .. }
            | Self::ReleaseHold(_)
            | Self::Alarm(AlarmAction::BeginDigest) => 0,
            Self::Alarm(AlarmAction::Raise(alarm) | AlarmAction::Clear(alarm)) => {
                match alarm.kind {
                    AlarmKind::NoSpace | AlarmKind::Corrupt => 0,
                    AlarmKind::Diverged => 1,
                }
            }
            Self::Auth(change) => auth_since(change),
            Self::Fenced(write) => write.since(),
            Self::WriteFrom { write, .. } => write.since().max(1),
            Self::FencedShared { write, .. } => write.since().max(SESSIONS_SINCE),
            // `Replica::check_version` makes an exception: the leader proposes it after asking all members.
            Self::RaiseVersion(_) => 1,
            Self::ReleaseFrom { .. } => 1,
            Self::DropTombstones => DROP_TOMBSTONES_SINCE,
            Self::Session { action, .. } => action.since(),
            Self::ExpireRequests(_) => SESSIONS_SINCE,
            Self::Note(_) => NOTES_SINCE,
            Self::LeaseGrantForLock { .. } => OWNERS_SINCE,
            Self::Ending(Ending::Call { call: EndingCall::Crash { .. }, .. }) => 6,
            Self::Ending(_) => ENDINGS_SINCE,
            Self::Numbered { .. } => RECEIPTS_SINCE,
            Self::LabelledJoin { .. } => ANNOTATIONS_SINCE,
        }
    }
}

fn auth_since(change: &AuthChange) -> u32 {
    match change {
        AuthChange::Enable
        | AuthChange::Disable
        | AuthChange::Authenticate { .. }
        | AuthChange::UserAdd { .. }
        | AuthChange::UserDelete { .. }
        | AuthChange::UserChangePassword { .. }
        | AuthChange::UserGrantRole { .. }
        | AuthChange::UserRevokeRole { .. }
        | AuthChange::RoleAdd { .. }
        | AuthChange::RoleDelete { .. }
        | AuthChange::RoleGrantPermission { .. }
        | AuthChange::RoleRevokePermission { .. } => 0,
        AuthChange::UserRotatePassword { .. }
        | AuthChange::UserEndOldPassword { .. }
        | AuthChange::AuthenticateWithOldPassword { .. }
        | AuthChange::UserAllowBackups { .. } => ACCOUNTS_SINCE,
    }
}

impl StoredWrite<'_> {
    fn since(&self) -> u32 {
        match *self.op {
            KvWrite::Put(_) | KvWrite::DeleteRange(_) | KvWrite::Txn(_) => 0,
            KvWrite::DeleteData(_) => 6,
        }
    }
}

impl StoredAction<'_> {
    fn since(&self) -> u32 {
        match self {
            Self::Open { .. }
            | Self::Attach { .. }
            | Self::Enter(_)
            | Self::Leave { .. }
            | Self::Relax(_)
            | Self::Detach
            | Self::Close => SESSIONS_SINCE,
            Self::RememberLogin { .. } => LASTING_SESSIONS_SINCE,
            Self::RememberLoginAt { .. } => ACCOUNTS_SINCE,
            Self::DetachUnreported { .. } => UNREPORTED_GRANTS_SINCE,
            Self::AnnotatedEnter(..) => ANNOTATIONS_SINCE,
        }
    }
}

// Encoding.

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredCommand::from(self).serialize(serializer)
    }
}

impl Serialize for SessionAction {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredAction::from(self).serialize(serializer)
    }
}

impl<'a> From<&'a Command> for StoredCommand<'a> {
    fn from(command: &'a Command) -> Self {
        match *command {
            Command::Write(ref write) => Self::write(write),
            Command::Compact { revision } => Self::Compact { revision },
            Command::DropTombstones => Self::DropTombstones,
            Command::LeaseGrant { id, ttl_seconds, is_for_lock } => match is_for_lock {
                true => Self::LeaseGrantForLock { id, ttl_seconds },
                false => Self::LeaseGrant { id, ttl_seconds },
            },
            Command::LeaseRevoke { id, ref client, is_crash } => match is_crash {
                true => Self::call(client, EndingCall::Crash { id }),
                false => Self::call(client, EndingCall::LeaseRevoke { id }),
            },
            Command::LeaseRenew { ref ids } => Self::LeaseRenew { ids: ids.into() },
            Command::LeaseExpire { term, ref leases } => {
                Self::LeaseExpire { term, leases: leases.into() }
            }
            Command::Join(ref join) => Self::join(join),
            Command::Withdraw { ref key, create_revision, ref claim } => {
                Self::Withdraw { key: Borrowed(key), create_revision, claim: Borrowed(claim) }
            }
            Command::Unlock { ref key, ref client } => {
                Self::call(client, EndingCall::Unlock { key: Borrowed(key) })
            }
            Command::Leave { ref key, create_revision, ref client } => {
                Self::call(client, EndingCall::Leave { key: Borrowed(key), create_revision })
            }
            Command::Release(Release { ref name, token, ref forced, lease, ref client }) => {
                let release =
                    StoredRelease { name: Borrowed(name), token, forced: Borrowed(forced) };
                match client {
                    Some(client) => Self::ReleaseFrom { release, lease, client: client.into() },
                    None => Self::Release(release),
                }
            }
            Command::ReleaseHold(ReleaseHold { ref name, token, ref hold, ref client }) => {
                let hold = StoredHold { name: Borrowed(name), token, hold: hold.into() };
                Self::call(client, EndingCall::ReleaseHold(hold))
            }
            Command::Proclaim(ref proclaim) => Self::Proclaim(Borrowed(proclaim)),
            Command::RequestRelease(ref request) => Self::RequestRelease(Borrowed(request)),
            Command::AckReleaseRequest { ref key, create_revision } => {
                Self::AckReleaseRequest { key: Borrowed(key), create_revision }
            }
            Command::ReportLosses(ref holds) => Self::Ending(Ending::GivenUp(holds.into())),
            Command::Session(SessionCommand { lease, epoch, ref action }) => {
                Self::Session { lease, epoch, action: action.into() }
            }
            Command::ExpireRequests(ref requests) => Self::ExpireRequests(requests.into()),
            Command::Auth(ref change) => Self::Auth(Borrowed(change)),
            Command::Alarm(action) => Self::Alarm(action),
            Command::PublishMember { id, ref name, ref client_urls } => {
                Self::PublishMember { id, name: name.into(), client_urls: client_urls.into() }
            }
            Command::RaiseVersion(version) => Self::RaiseVersion(version),
            Command::Note(ref note) => Self::Note(Borrowed(note)),
            Command::Tick => Self::Tick,
        }
    }
}

impl<'a> StoredCommand<'a> {
    fn write(write: &'a Write) -> Self {
        let Write { op, fences, shared_fences, client, number } = write;
        let write = StoredWrite { fences: fences.into(), op: Borrowed(op) };
        if let Some(number) = *number {
            return Self::Numbered {
                number,
                shared: shared_fences.into(),
                client: client.into(),
                write,
            };
        }
        match op {
            _ if !shared_fences.is_empty() => {
                Self::FencedShared { shared: shared_fences.into(), client: client.into(), write }
            }
            _ if !client.is_empty() => Self::WriteFrom { client: client.into(), write },
            _ if !fences.is_empty() => Self::Fenced(write),
            KvWrite::Put(put) => Self::Put(Borrowed(put)),
            KvWrite::DeleteRange(delete) => Self::DeleteRange(Borrowed(delete)),
            KvWrite::Txn(txn) => Self::Txn(Borrowed(txn)),
            KvWrite::DeleteData(_) => Self::Fenced(write),
        }
    }

    fn join(join: &'a Join) -> Self {
        let &Join { ref name, lease, ref value, rewrite, owns_lease, only_if_free, .. } = join;
        let enqueue =
            StoredEnqueue { name: Borrowed(name), lease, value: Borrowed(value), rewrite };
        let kind = match (&join.owner, &join.client) {
            (Some(owner), client) => {
                let (owner, client) = (owner.into(), client.as_deref().unwrap_or_default().into());
                JoinKind::Join(StoredJoin { enqueue, owner, client, owns_lease, only_if_free })
            }
            (None, _) if owns_lease || only_if_free => panic!("this join needs an owner: {join:?}"),
            (None, Some(client)) => JoinKind::EnqueueFrom { enqueue, client: client.into() },
            (None, None) => JoinKind::Enqueue(enqueue),
        };
        match (&join.claim, kind) {
            (claim, kind) if !join.label.is_empty() => Self::LabelledJoin {
                label: Borrowed(&join.label),
                claim: Borrowed(claim),
                join: kind,
            },
            (Some(claim), join) => Self::JoinWithClaim { claim: Borrowed(claim), join },
            (None, JoinKind::Enqueue(enqueue)) => Self::Enqueue(enqueue),
            (None, JoinKind::Join(join)) => Self::Join(join),
            (None, JoinKind::EnqueueFrom { .. }) => panic!("this join needs a claim: {join:?}"),
        }
    }

    fn call(client: &'a str, call: EndingCall<'a>) -> Self {
        match call {
            EndingCall::LeaseRevoke { id } if client.is_empty() => Self::LeaseRevoke { id },
            EndingCall::Unlock { key } if client.is_empty() => Self::Unlock { key },
            EndingCall::Leave { key, create_revision } if client.is_empty() => {
                Self::Leave { key, create_revision }
            }
            EndingCall::ReleaseHold(hold) if client.is_empty() => Self::ReleaseHold(hold),
            call => Self::Ending(Ending::Call { client: client.into(), call }),
        }
    }
}

impl<'a> From<&'a SessionAction> for StoredAction<'a> {
    fn from(action: &'a SessionAction) -> Self {
        match *action {
            SessionAction::Open { ttl_seconds, ref owner, ref client } => {
                Self::Open { ttl_seconds, owner: owner.into(), client: client.into() }
            }
            SessionAction::Attach { ref client } => Self::Attach { client: client.into() },
            SessionAction::Enter(ref enter) if enter.annotation == Annotation::NONE => {
                Self::Enter(Borrowed(enter))
            }
            SessionAction::Enter(ref enter) => {
                Self::AnnotatedEnter(Borrowed(enter), Borrowed(&enter.annotation))
            }
            SessionAction::Leave { id } => Self::Leave { id },
            SessionAction::Relax(ref relax) => Self::Relax(Borrowed(relax)),
            SessionAction::Detach { ref unreported } if unreported.is_empty() => Self::Detach,
            SessionAction::Detach { ref unreported } => {
                Self::DetachUnreported { ids: unreported.into() }
            }
            SessionAction::Close => Self::Close,
            SessionAction::RememberLogin { token_sha256, auth_revision } => match auth_revision {
                OLDEST_LOGIN => Self::RememberLogin { token_sha256 },
                _ => Self::RememberLoginAt { token_sha256, auth_revision },
            },
        }
    }
}

// Decoding.

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Command, D::Error> {
        StoredCommand::deserialize(deserializer).map(StoredCommand::into_command)
    }
}

impl<'de> Deserialize<'de> for SessionAction {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SessionAction, D::Error> {
        StoredAction::deserialize(deserializer).map(StoredAction::into_action)
    }
}

impl StoredCommand<'_> {
    fn into_command(self) -> Command {
        let no_address = String::new();
        match self {
            Self::Put(put) => Command::put(put.into_owned()),
            Self::DeleteRange(delete) => Command::delete(delete.into_owned()),
            Self::Txn(txn) => Command::txn(txn.into_owned()),
            Self::Fenced(write) => write.into_command(no_address, Vec::new(), None),
            Self::WriteFrom { client, write } => {
                write.into_command(client.into(), Vec::new(), None)
            }
            Self::Numbered { number, shared, client, write } => {
                write.into_command(client.into(), shared.into(), Some(number))
            }
            Self::FencedShared { shared, client, write } => {
                write.into_command(client.into(), shared.into(), None)
            }
            Self::Compact { revision } => Command::Compact { revision },
            Self::DropTombstones => Command::DropTombstones,
            Self::LeaseGrant { id, ttl_seconds } => Command::grant(id, ttl_seconds),
            Self::LeaseGrantForLock { id, ttl_seconds } => {
                Command::LeaseGrant { id, ttl_seconds, is_for_lock: true }
            }
            Self::LeaseRevoke { id } => Command::revoke(id),
            Self::LeaseRenew { ids } => Command::LeaseRenew { ids: ids.into() },
            Self::LeaseExpire { term, leases } => {
                Command::LeaseExpire { term, leases: leases.into() }
            }
            Self::Enqueue(enqueue) => Command::Join(enqueue.into_join()),
            Self::Join(join) => Command::Join(JoinKind::Join(join).into_join()),
            Self::JoinWithClaim { claim, join } => {
                Command::Join(Join { claim: Some(claim.into_owned()), ..join.into_join() })
            }
            Self::LabelledJoin { label, claim, join } => Command::Join(Join {
                label: label.into(),
                claim: claim.into_owned(),
                ..join.into_join()
            }),
            Self::Withdraw { key, create_revision, claim } => {
                let (key, claim) = (key.into_owned(), claim.into_owned());
                Command::Withdraw { key, create_revision, claim }
            }
            Self::Unlock { key } => EndingCall::Unlock { key }.into_command(no_address),
            Self::Leave { key, create_revision } => {
                EndingCall::Leave { key, create_revision }.into_command(no_address)
            }
            Self::ReleaseHold(hold) => EndingCall::ReleaseHold(hold).into_command(no_address),
            Self::Ending(Ending::Call { client, call }) => call.into_command(client.into()),
            Self::Ending(Ending::GivenUp(holds)) => Command::ReportLosses(holds.into()),
            Self::Release(release) => release.into_command(LeaseId::NONE, None),
            Self::ReleaseFrom { release, lease, client } => {
                release.into_command(lease, Some(client.into()))
            }
            Self::Proclaim(proclaim) => Command::Proclaim(proclaim.into_owned()),
            Self::RequestRelease(request) => Command::RequestRelease(request.into_owned()),
            Self::AckReleaseRequest { key, create_revision } => {
                Command::AckReleaseRequest { key: key.into_owned(), create_revision }
            }
            Self::Session { lease, epoch, action } => {
                Command::Session(SessionCommand { lease, epoch, action: action.into_action() })
            }
            Self::ExpireRequests(requests) => Command::ExpireRequests(requests.into()),
            Self::Auth(change) => Command::Auth(change.into_owned()),
            Self::Alarm(action) => Command::Alarm(action),
            Self::PublishMember { id, name, client_urls } => {
                Command::PublishMember { id, name: name.into(), client_urls: client_urls.into() }
            }
            Self::RaiseVersion(version) => Command::RaiseVersion(version),
            Self::Note(note) => Command::Note(note.into_owned()),
            Self::Tick => Command::Tick,
        }
    }
}

impl StoredWrite<'_> {
    fn into_command(
        self,
        client: String,
        shared_fences: Vec<Fence>,
        number: Option<WriteNumber>,
    ) -> Command {
        let (op, fences) = (self.op.into_owned(), self.fences.into());
        Command::Write(Write { op, fences, shared_fences, client, number })
    }
}

impl JoinKind<'_> {
    fn into_join(self) -> Join {
        match self {
            Self::Enqueue(enqueue) => enqueue.into_join(),
            Self::EnqueueFrom { enqueue, client } => {
                Join { client: Some(client.into()), ..enqueue.into_join() }
            }
            Self::Join(StoredJoin { enqueue, owner, client, owns_lease, only_if_free }) => {
                let (owner, client) = (Some(owner.into()), Some(client.into()));
                Join { owner, client, owns_lease, only_if_free, ..enqueue.into_join() }
            }
        }
    }
}

impl StoredEnqueue<'_> {
    fn into_join(self) -> Join {
        let StoredEnqueue { name, lease, value, rewrite } = self;
        Join { value: value.into_owned(), rewrite, ..Join::new(name.into_owned(), lease) }
    }
}

impl StoredRelease<'_> {
    fn into_command(self, lease: LeaseId, client: Option<String>) -> Command {
        let (name, forced) = (self.name.into_owned(), self.forced.into_owned());
        Command::Release(Release { name, token: self.token, forced, lease, client })
    }
}

impl EndingCall<'_> {
    fn into_command(self, client: String) -> Command {
        match self {
            Self::LeaseRevoke { id } => Command::LeaseRevoke { id, client, is_crash: false },
            Self::Crash { id } => Command::LeaseRevoke { id, client, is_crash: true },
            Self::Unlock { key } => Command::Unlock { key: key.into_owned(), client },
            Self::Leave { key, create_revision } => {
                Command::Leave { key: key.into_owned(), create_revision, client }
            }
            Self::ReleaseHold(StoredHold { name, token, hold }) => {
                let (name, hold) = (name.into_owned(), hold.into());
                Command::ReleaseHold(ReleaseHold { name, token, hold, client })
            }
        }
    }
}

impl StoredAction<'_> {
    fn into_action(self) -> SessionAction {
        match self {
            Self::Open { ttl_seconds, owner, client } => {
                SessionAction::Open { ttl_seconds, owner: owner.into(), client: client.into() }
            }
            Self::Attach { client } => SessionAction::Attach { client: client.into() },
            Self::Enter(enter) => SessionAction::Enter(enter.into_owned()),
            Self::AnnotatedEnter(enter, annotation) => SessionAction::Enter(Enter {
                annotation: annotation.into_owned(),
                ..enter.into_owned()
            }),
            Self::Leave { id } => SessionAction::Leave { id },
            Self::Relax(relax) => SessionAction::Relax(relax.into_owned()),
            Self::Detach => SessionAction::DETACH,
            Self::DetachUnreported { ids } => SessionAction::Detach { unreported: ids.into() },
            Self::Close => SessionAction::Close,
            Self::RememberLogin { token_sha256 } => {
                SessionAction::RememberLogin { token_sha256, auth_revision: OLDEST_LOGIN }
            }
            Self::RememberLoginAt { token_sha256, auth_revision } => {
                SessionAction::RememberLogin { token_sha256, auth_revision }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{key, put};
    use holdfast_base::encoding;

    #[test]
    fn a_form_that_is_never_written_is_read_as_the_command_with_the_same_effect() {
        let (op, lock_key) = (KvWrite::Put(put("k", "v")), key("n/1"));
        let write = || StoredWrite { fences: Borrowed(&[]), op: Borrowed(&op) };
        let (client, plain) = (|| Borrowed(""), || Command::put(put("k", "v")));
        let call = |call| StoredCommand::Ending(Ending::Call { client: client(), call });
        let shared = Borrowed(&[][..]);
        for (form, command) in [
            (StoredCommand::Fenced(write()), plain()),
            (StoredCommand::WriteFrom { client: client(), write: write() }, plain()),
            (StoredCommand::FencedShared { shared, client: client(), write: write() }, plain()),
            (call(EndingCall::LeaseRevoke { id: LeaseId(1) }), Command::revoke(LeaseId(1))),
            (
                call(EndingCall::Unlock { key: Borrowed(&lock_key) }),
                Command::Unlock { key: lock_key.clone(), client: String::new() },
            ),
        ] {
            assert_eq!(encoding::decode(&encoding::encode(&form, 0)), Ok(command));
        }
    }
}
