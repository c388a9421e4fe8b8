//! What the recorded entries must contain: each variant of commands, answers and effects.
//!
//! The lists come from exhaustive matches, so a new variant does not compile until it is added here. A command has
//! a name for each of its stored forms (`codec/stored_command.rs`).

use std::collections::BTreeSet;

use super::super::*;

/// The variants that came with a cluster version, by the beginning of their names. All others exist in version 0.
const SINCE: &[(u32, &str)] = &[
    (1, "command RaiseVersion"),
    (1, "command Alarm Raise Diverged"),
    (1, "command WriteFrom"),
    (1, "command ReleaseFrom"),
    (1, "reply ReleasedByOther"),
    (1, "effect Released"),
    (2, "command DropTombstones"),
    (2, "command Session"),
    (2, "command FencedShared"),
    (2, "command ExpireRequests"),
    (2, "rejection Session"),
    (2, "effect RequestChanged"),
    (3, "command Note"),
    (3, "command Session RememberLogin"),
    (4, "command Session RememberLoginAt"),
    (4, "command Auth UserRotatePassword"),
    (4, "command Auth UserEndOldPassword"),
    (4, "command Auth AuthenticateWithOldPassword"),
    (4, "command Auth UserAllowBackups"),
    (4, "command LeaseGrantForLock"),
    (4, "refusal RotationUnderWay"),
    (4, "refusal NoPassword"),
    (5, "command Ending"),
    (6, "command Ending Crash"),
    (6, "command Fenced DeleteData"),
    (6, "rejection NotOnlyData"),
    (6, "rejection Session BesideRwMutex"),
    (7, "command Numbered"),
    (7, "command Session DetachUnreported"),
    (7, "command Session AnnotatedEnter"),
    (7, "command LabelledJoin"),
    (7, "reply Repeated"),
    (7, "rejection Number"),
];

/// Defines a function that returns the name of a variant, and the list of all names.
macro_rules! kinds {
    ($function:ident, $names:ident: $type:ty { $($pattern:pat $(if $guard:expr)? => $name:literal,)* }) => {
        pub fn $function(of: &$type) -> &'static str {
            match of {
                $($pattern $(if $guard)? => $name,)*
            }
        }
        pub const $names: &[&str] = &[$($name),*];
    };
}

kinds!(command, COMMANDS: Command {
    Command::Write(Write { number: Some(_), .. }) => "command Numbered",
    Command::Write(write) if !write.shared_fences.is_empty() => "command FencedShared",
    Command::Write(write) if !write.client.is_empty() => "command WriteFrom",
    Command::Write(Write { op: KvWrite::Put(_), fences, .. }) if fences.is_empty() => "command Put",
    Command::Write(Write { op: KvWrite::DeleteRange(_), fences, .. }) if fences.is_empty() => "command DeleteRange",
    Command::Write(Write { op: KvWrite::Txn(_), fences, .. }) if fences.is_empty() => "command Txn",
    Command::Write(Write { op: KvWrite::Put(_), .. }) => "command Fenced Put",
    Command::Write(Write { op: KvWrite::DeleteRange(_), .. }) => "command Fenced DeleteRange",
    Command::Write(Write { op: KvWrite::Txn(_), .. }) => "command Fenced Txn",
    Command::Write(Write { op: KvWrite::DeleteData(_), .. }) => "command Fenced DeleteData",
    Command::LeaseGrant { is_for_lock: false, .. } => "command LeaseGrant",
    Command::LeaseGrant { is_for_lock: true, .. } => "command LeaseGrantForLock",
    Command::LeaseRevoke { is_crash: true, .. } => "command Ending Crash",
    Command::LeaseRevoke { client, .. } if client.is_empty() => "command LeaseRevoke",
    Command::LeaseRevoke { .. } => "command Ending LeaseRevoke",
    Command::Join(join) if !join.label.is_empty() => "command LabelledJoin",
    Command::Join(Join { claim: None, owner: None, .. }) => "command Enqueue",
    Command::Join(Join { claim: None, .. }) => "command Join",
    Command::Join(Join { owner: Some(_), .. }) => "command JoinWithClaim Join",
    Command::Join(Join { client: Some(_), .. }) => "command JoinWithClaim EnqueueFrom",
    Command::Join(_) => "command JoinWithClaim Enqueue",
    Command::Unlock { client, .. } if client.is_empty() => "command Unlock",
    Command::Unlock { .. } => "command Ending Unlock",
    Command::Leave { client, .. } if client.is_empty() => "command Leave",
    Command::Leave { .. } => "command Ending Leave",
    Command::Release(Release { client: Some(_), .. }) => "command ReleaseFrom",
    Command::Release(Release { forced: None, .. }) => "command Release",
    Command::Release(Release { forced: Some(_), .. }) => "command Release by force",
    Command::ReleaseHold(release) if release.client.is_empty() => "command ReleaseHold",
    Command::ReleaseHold(_) => "command Ending ReleaseHold",
    Command::ReportLosses(_) => "command Ending GivenUp",
    Command::Compact { .. } => "command Compact",
    Command::LeaseRenew { .. } => "command LeaseRenew",
    Command::LeaseExpire { .. } => "command LeaseExpire",
    Command::Tick => "command Tick",
    Command::PublishMember { .. } => "command PublishMember",
    Command::Proclaim(_) => "command Proclaim",
    Command::RequestRelease(_) => "command RequestRelease",
    Command::AckReleaseRequest { .. } => "command AckReleaseRequest",
    Command::Alarm(AlarmAction::Raise(Alarm { kind: AlarmKind::Diverged, .. })) =>
        "command Alarm Raise Diverged",
    Command::Alarm(AlarmAction::Raise(_)) => "command Alarm Raise",
    Command::Alarm(AlarmAction::Clear(_)) => "command Alarm Clear",
    Command::Alarm(AlarmAction::BeginDigest) => "command Alarm BeginDigest",
    Command::Auth(AuthChange::Enable) => "command Auth Enable",
    Command::Auth(AuthChange::Disable) => "command Auth Disable",
    Command::Auth(AuthChange::Authenticate { .. }) => "command Auth Authenticate",
    Command::Auth(AuthChange::UserAdd { .. }) => "command Auth UserAdd",
    Command::Auth(AuthChange::UserDelete { .. }) => "command Auth UserDelete",
    Command::Auth(AuthChange::UserChangePassword { .. }) => "command Auth UserChangePassword",
    Command::Auth(AuthChange::UserGrantRole { .. }) => "command Auth UserGrantRole",
    Command::Auth(AuthChange::UserRevokeRole { .. }) => "command Auth UserRevokeRole",
    Command::Auth(AuthChange::RoleAdd { .. }) => "command Auth RoleAdd",
    Command::Auth(AuthChange::RoleDelete { .. }) => "command Auth RoleDelete",
    Command::Auth(AuthChange::RoleGrantPermission { .. }) => "command Auth RoleGrantPermission",
    Command::Auth(AuthChange::RoleRevokePermission { .. }) => "command Auth RoleRevokePermission",
    Command::Withdraw { .. } => "command Withdraw",
    Command::RaiseVersion(_) => "command RaiseVersion",
    Command::Session(SessionCommand { action: SessionAction::Open { .. }, .. }) => "command Session Open",
    Command::Session(SessionCommand { action: SessionAction::Attach { .. }, .. }) => "command Session Attach",
    Command::Session(SessionCommand { action: SessionAction::Enter(it), .. }) if it.annotation != Annotation::NONE =>
        "command Session AnnotatedEnter",
    Command::Session(SessionCommand { action: SessionAction::Enter(_), .. }) => "command Session Enter",
    Command::Session(SessionCommand { action: SessionAction::Leave { .. }, .. }) => "command Session Leave",
    Command::Session(SessionCommand { action: SessionAction::Relax(_), .. }) => "command Session Relax",
    Command::Session(SessionCommand { action: SessionAction::Detach { unreported }, .. }) if unreported.is_empty() => "command Session Detach",
    Command::Session(SessionCommand { action: SessionAction::Detach { .. }, .. }) => "command Session DetachUnreported",
    Command::Session(SessionCommand { action: SessionAction::Close, .. }) => "command Session Close",
    Command::Session(SessionCommand { action: SessionAction::RememberLogin { auth_revision: OLDEST_LOGIN, .. }, .. }) => "command Session RememberLogin",
    Command::Session(SessionCommand { action: SessionAction::RememberLogin { .. }, .. }) => "command Session RememberLoginAt",
    Command::Auth(AuthChange::UserRotatePassword { .. }) => "command Auth UserRotatePassword",
    Command::Auth(AuthChange::UserEndOldPassword { .. }) => "command Auth UserEndOldPassword",
    Command::Auth(AuthChange::AuthenticateWithOldPassword { .. }) => "command Auth AuthenticateWithOldPassword",
    Command::Auth(AuthChange::UserAllowBackups { .. }) => "command Auth UserAllowBackups",
    Command::ExpireRequests(_) => "command ExpireRequests",
    Command::Note(Note::Clock { .. }) => "command Note Clock",
    Command::Note(Note::Backup { .. }) => "command Note Backup",
    Command::Note(Note::Exit { .. }) => "command Note Exit",
    Command::DropTombstones => "command DropTombstones",
});

kinds!(principal, PRINCIPALS: Option<Principal> {
    None => "no principal",
    Some(Principal::Server) => "principal Server",
    Some(Principal::User { .. }) => "principal User",
});

kinds!(operation, OPERATIONS: TxnOp {
    TxnOp::Range(_) => "operation Range",
    TxnOp::Put(_) => "operation Put",
    TxnOp::DeleteRange(_) => "operation DeleteRange",
    TxnOp::Txn(_) => "operation Txn",
});

kinds!(target, TARGETS: CompareTarget {
    CompareTarget::Version(_) => "target Version",
    CompareTarget::Create(_) => "target Create",
    CompareTarget::Mod(_) => "target Mod",
    CompareTarget::Value(_) => "target Value",
    CompareTarget::Lease(_) => "target Lease",
    CompareTarget::Unknown => "target Unknown",
});

kinds!(result, RESULTS: CompareResult {
    CompareResult::Equal => "result Equal",
    CompareResult::Greater => "result Greater",
    CompareResult::Less => "result Less",
    CompareResult::NotEqual => "result NotEqual",
    CompareResult::Unknown => "result Unknown",
});

kinds!(reply, REPLIES: Reply {
    Reply::Put(_) => "reply Put",
    Reply::DeleteRange(_) => "reply DeleteRange",
    Reply::Txn(_) => "reply Txn",
    Reply::Compacted => "reply Compacted",
    Reply::LeaseGranted { .. } => "reply LeaseGranted",
    Reply::LeaseRevoked => "reply LeaseRevoked",
    Reply::LeaseRenewed(_) => "reply LeaseRenewed",
    Reply::LeaseExpired(_) => "reply LeaseExpired",
    Reply::Enqueued(_) => "reply Enqueued",
    Reply::Left(true) => "reply Left",
    Reply::Left(false) => "reply not Left",
    Reply::Proclaimed(true) => "reply Proclaimed",
    Reply::Proclaimed(false) => "reply not Proclaimed",
    Reply::Busy => "reply Busy",
    Reply::ReleaseRequested(Some(_)) => "reply ReleaseRequested",
    Reply::ReleaseRequested(None) => "reply not ReleaseRequested",
    Reply::Alarm(_) => "reply Alarm",
    Reply::AuthChanged { .. } => "reply AuthChanged",
    Reply::Done => "reply Done",
    Reply::StillClaimed => "reply StillClaimed",
    Reply::ReleasedByOther => "reply ReleasedByOther",
    Reply::Repeated(_) => "reply Repeated",
});

kinds!(rejection, REJECTIONS: Rejection {
    Rejection::Compacted { .. } => "rejection Compacted",
    Rejection::FutureRevision { .. } => "rejection FutureRevision",
    Rejection::KeyNotFound => "rejection KeyNotFound",
    Rejection::LeaseNotFound(_) => "rejection LeaseNotFound",
    Rejection::LeaseExists(_) => "rejection LeaseExists",
    Rejection::Detached(_) => "rejection Detached",
    Rejection::TooManyHolds(_) => "rejection TooManyHolds",
    Rejection::StaleFence { .. } => "rejection StaleFence",
    Rejection::NotOnlyData => "rejection NotOnlyData",
    Rejection::NoSpace => "rejection NoSpace",
    Rejection::TooManyAlarms(_) => "rejection TooManyAlarms",
    Rejection::Corrupt => "rejection Corrupt",
    Rejection::Auth(_) => "rejection Auth",
    Rejection::Session(SessionRejection::Ended) => "rejection Session Ended",
    Rejection::Session(SessionRejection::Superseded) => "rejection Session Superseded",
    Rejection::Session(SessionRejection::UnknownId) => "rejection Session UnknownId",
    Rejection::Session(SessionRejection::IdInUse) => "rejection Session IdInUse",
    Rejection::Session(SessionRejection::TooManyPlaces) => "rejection Session TooManyPlaces",
    Rejection::Session(SessionRejection::NotRelaxed) => "rejection Session NotRelaxed",
    Rejection::Session(SessionRejection::BesideRwMutex) => "rejection Session BesideRwMutex",
    Rejection::Number(NumberRejection::Forgotten) => "rejection Number Forgotten",
    Rejection::Number(NumberRejection::Overtaken) => "rejection Number Overtaken",
    Rejection::Number(NumberRejection::Reused) => "rejection Number Reused",
});

kinds!(refusal, REFUSALS: AuthRejection {
    AuthRejection::RootUserNotFound => "refusal RootUserNotFound",
    AuthRejection::RootRoleNotGranted => "refusal RootRoleNotGranted",
    AuthRejection::UserExists => "refusal UserExists",
    AuthRejection::UserEmpty => "refusal UserEmpty",
    AuthRejection::UserNotFound => "refusal UserNotFound",
    AuthRejection::RoleExists => "refusal RoleExists",
    AuthRejection::RoleEmpty => "refusal RoleEmpty",
    AuthRejection::RoleNotFound => "refusal RoleNotFound",
    AuthRejection::RoleNotGranted => "refusal RoleNotGranted",
    AuthRejection::PermissionNotGranted => "refusal PermissionNotGranted",
    AuthRejection::InvalidManagement => "refusal InvalidManagement",
    AuthRejection::PermissionDenied => "refusal PermissionDenied",
    AuthRejection::OldRevision => "refusal OldRevision",
    AuthRejection::Disabled => "refusal Disabled",
    AuthRejection::TooManyUsers => "refusal TooManyUsers",
    AuthRejection::TooManyRoles => "refusal TooManyRoles",
    AuthRejection::TooManyRolesOfUser => "refusal TooManyRolesOfUser",
    AuthRejection::NameTooLong => "refusal NameTooLong",
    AuthRejection::RoleTooLarge => "refusal RoleTooLarge",
    AuthRejection::RotationUnderWay => "refusal RotationUnderWay",
    AuthRejection::NoPassword => "refusal NoPassword",
});

kinds!(effect, EFFECTS: Effect {
    Effect::LeaseHeld { .. } => "effect LeaseHeld",
    Effect::LeaseEnded { .. } => "effect LeaseEnded",
    Effect::QueueHead { lease_alive: true, .. } => "effect QueueHead",
    Effect::QueueHead { lease_alive: false, .. } => "effect QueueHead without a lease",
    Effect::PlaceChanged { .. } => "effect PlaceChanged",
    Effect::QueueLeft { .. } => "effect QueueLeft",
    Effect::Released { .. } => "effect Released",
    Effect::RequestChanged { .. } => "effect RequestChanged",
});

/// All variants that a release with this cluster version must have recorded.
pub fn all(version: u32) -> impl Iterator<Item = &'static str> {
    let lists = [
        COMMANDS, PRINCIPALS, OPERATIONS, TARGETS, RESULTS, REPLIES, REJECTIONS, REFUSALS, EFFECTS,
    ];
    let is_later = move |name: &str| {
        SINCE.iter().any(|(since, start)| *since > version && name.starts_with(start))
    };
    lists.into_iter().flatten().copied().filter(move |name| !is_later(name))
}

/// Adds the variants in an entry and its outcome.
pub fn collect(entry: &CommandEntry, outcome: &Outcome, seen: &mut BTreeSet<&'static str>) {
    seen.insert(command(&entry.command));
    seen.insert(principal(&entry.principal));
    if let Command::Write(Write { op: KvWrite::Txn(txn), .. }) = &entry.command {
        collect_txn(txn, seen);
    }
    match &outcome.reply {
        Ok(given) => {
            seen.insert(reply(given));
        }
        Err(given) => {
            seen.insert(rejection(given));
            if let Rejection::Auth(reason) = given {
                seen.insert(refusal(reason));
            }
        }
    }
    seen.extend(outcome.effects.iter().map(effect));
}

fn collect_txn(txn: &Txn, seen: &mut BTreeSet<&'static str>) {
    for compare in &txn.compares {
        seen.insert(target(&compare.target));
        seen.insert(result(&compare.result));
    }
    for op in txn.success.iter().chain(&txn.failure) {
        seen.insert(operation(op));
        if let TxnOp::Txn(nested) = op {
            collect_txn(nested, seen);
        }
    }
}
