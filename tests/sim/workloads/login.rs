//! Turns authentication on, with a restricted user for the client library and the callers over HTTP.
//!
//! All other clients observe or disturb the run, and are root by their certificate.

use holdfast_messages::pb::authpb::{Permission, permission};
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};
use tonic::Status;

use super::poll;
use crate::client::Client;

pub const USER: &str = "program";
pub const PASSWORD: &str = "simulated";
/// All that [`USER`] may read and write.
const PREFIXES: [&str; 6] = ["a/", "b/", "long/", "locks/", "fenced/", poll::PREFIX];

pub async fn require_logins(mut client: Client) {
    match enable(&mut client).await {
        Ok(()) => client.record.has_logins.set(true),
        Err(status) => client.record.violation(format!("enabling authentication: {status}")),
    }
}

async fn enable(client: &mut Client) -> Result<(), Status> {
    let mut auth = AuthClient::new(client.channel());
    for name in ["root", USER] {
        let password = PASSWORD.into();
        let user = AuthUserAddRequest { name: name.into(), password, ..Default::default() };
        auth.user_add(user).await?;
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await?;
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(grant).await?;
    }
    for prefix in PREFIXES {
        // The byte after a slash is the digit 0.
        let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
        let perm_type = permission::Type::Readwrite.into();
        let perm = Some(Permission { perm_type, key: prefix.into(), range_end });
        let grant = AuthRoleGrantPermissionRequest { name: USER.into(), perm };
        auth.role_grant_permission(grant).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await.map(drop)
}
