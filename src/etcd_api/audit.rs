//! Logs changes of members, users, roles and alarms, with their caller. The member that received the call does that,
//! because no other knows the client's address.

use http::Extensions;

use holdfast_base::types::text::escaped;
use holdfast_base::types::{CHANGE, KeyRange, MemberId};
use holdfast_grpc::connection::Connection;
use holdfast_node::Caller;
use holdfast_node::{Applied, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthChange, PermissionKind};

/// What a call changes. The fields appear in the log if they are set.
#[derive(Default)]
pub struct Subject {
    /// The message for a change that was made.
    pub done: &'static str,
    pub member: Option<String>,
    pub member_id: Option<MemberId>,
    pub peer_urls: Option<String>,
    pub alarm: Option<&'static str>,
    /// The user that is changed.
    pub account: Option<String>,
    pub role: Option<String>,
    pub keys: Option<String>,
    pub permission: Option<&'static str>,
}

/// The client of a call.
pub struct Actor {
    /// From the login or, without authentication, from the certificate.
    pub user: Option<String>,
    pub client: String,
}

impl Actor {
    pub fn new(caller: &Caller, extensions: &Extensions) -> Actor {
        let connection = Connection::from_extensions(extensions);
        let user = caller.user().or(connection.user.as_deref());
        Actor { user: user.map(|user| escaped(user.as_bytes())), client: connection.peer_address() }
    }
}

/// A change that has begun. It is logged when this is dropped, as uncertain if its call was cancelled.
pub struct Audit {
    actor: Actor,
    pub subject: Subject,
    /// `None`: unknown.
    was_made: Option<bool>,
}

impl Audit {
    pub fn begin(caller: &Caller, extensions: &Extensions, subject: Subject) -> Audit {
        Audit { actor: Actor::new(caller, extensions), subject, was_made: None }
    }

    /// `result`: whether the call has changed something, or why it failed.
    pub fn end(mut self, result: Result<bool, &Failure>) {
        self.was_made = match result {
            Ok(was_made) => Some(was_made),
            Err(Failure::TimedOut | Failure::Unknown | Failure::Stopping) => None,
            Err(_) => Some(false),
        };
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let doubt = match self.was_made {
            Some(false) => return,
            Some(true) => "",
            None => "the call ended without an outcome; perhaps ",
        };
        let Subject { done, member, member_id, peer_urls, alarm, account, role, keys, permission } =
            &self.subject;
        let member_id = member_id.map(tracing::field::display);
        let Actor { user, client } = &self.actor;
        tracing::info!(
            target: CHANGE,
            member, member_id, peer_urls, alarm, account, role, keys, permission, user, client,
            "{doubt}{done}"
        );
    }
}

/// Proposes a change of users or roles for `caller`, and logs it.
pub async fn change_auth(
    node: &Node,
    caller: Caller,
    extensions: &Extensions,
    change: AuthChange,
) -> Result<Applied, Failure> {
    let audit = Audit::begin(&caller, extensions, (&change).into());
    let applied = node.logins.change_auth(caller, change).await;
    audit.end(applied.as_ref().map(|_| true));
    applied
}

impl From<&AuthChange> for Subject {
    fn from(change: &AuthChange) -> Subject {
        let subject = |done, account: Option<&String>, role: Option<&String>| {
            let [account, role] = [account, role].map(|name| name.map(|it| escaped(it.as_bytes())));
            Subject { done, account, role, ..Subject::default() }
        };
        match change {
            AuthChange::Enable => subject("authentication was enabled", None, None),
            AuthChange::Disable => subject("authentication was disabled", None, None),
            AuthChange::Authenticate { user, .. }
            | AuthChange::AuthenticateWithOldPassword { user, .. } => {
                subject("a user logged in", Some(user), None)
            }
            AuthChange::UserRotatePassword { name, .. } => {
                subject("a user's password was changed, and the old one kept", Some(name), None)
            }
            AuthChange::UserEndOldPassword { name, .. } => {
                subject("a user's old password has ended", Some(name), None)
            }
            AuthChange::UserAllowBackups { name, allowed: true } => {
                subject("the permission to make backups was granted", Some(name), None)
            }
            AuthChange::UserAllowBackups { name, allowed: false } => {
                subject("the permission to make backups was revoked", Some(name), None)
            }
            AuthChange::UserAdd { name, .. } => subject("a user was added", Some(name), None),
            AuthChange::UserDelete { name } => subject("a user was deleted", Some(name), None),
            AuthChange::UserChangePassword { name, .. } => {
                subject("a user's password was changed", Some(name), None)
            }
            AuthChange::UserGrantRole { user, role } => {
                subject("a role was granted", Some(user), Some(role))
            }
            AuthChange::UserRevokeRole { user, role } => {
                subject("a role was revoked", Some(user), Some(role))
            }
            AuthChange::RoleAdd { name } => subject("a role was added", None, Some(name)),
            AuthChange::RoleDelete { name } => subject("a role was deleted", None, Some(name)),
            AuthChange::RoleGrantPermission { role, permission } => Subject {
                keys: Some(range_text(&permission.range)),
                permission: Some(match permission.kind {
                    PermissionKind::Read => "read",
                    PermissionKind::Write => "write",
                    PermissionKind::ReadWrite => "readwrite",
                    PermissionKind::Unknown(_) => "none",
                }),
                ..subject("a permission was granted", None, Some(role))
            },
            AuthChange::RoleRevokePermission { role, range } => Subject {
                keys: Some(range_text(range)),
                ..subject("a permission was revoked", None, Some(role))
            },
        }
    }
}

/// As etcdctl shows a range.
fn range_text(range: &KeyRange) -> String {
    match range {
        KeyRange::One(key) => escaped(key),
        KeyRange::Span { start, end } => format!("[{}, {})", escaped(start), escaped(end)),
        KeyRange::From(start) => format!("[{}, <open ended>", escaped(start)),
    }
}
