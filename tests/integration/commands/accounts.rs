//! A cluster with authentication.

use holdfast_messages::pb::authpb::Permission;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_messages::pb::etcdserverpb::auth_client::AuthClient;
use holdfast_messages::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};
use tonic::transport::Channel;

/// Turns authentication on. Beside root there is alice, whose password is `alice-secret`: she may read
/// and write whatever begins with `jobs`.
pub async fn enable_auth(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    let role = "worker".to_owned();
    auth.role_add(AuthRoleAddRequest { name: role.clone() }).await.expect("a new role");
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: "jobs".into(),
        range_end: "jobt".into(),
    };
    let grant = AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) };
    auth.role_grant_permission(grant).await.expect("the role exists");
    for (user, role) in [("root", "root"), ("alice", "worker")] {
        let password = format!("{user}-secret");
        let add = AuthUserAddRequest { name: user.into(), password, ..Default::default() };
        auth.user_add(add).await.expect("a new user");
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(grant).await.expect("the user exists");
    }
    auth.auth_enable(AuthEnableRequest {}).await.expect("root has its role");
}
