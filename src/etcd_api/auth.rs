//! The Auth service: users, roles and logins.
//!
//! Changes of users and roles are proposed like any write, and the permission for them is checked when they are
//! applied. The member that receives a password hashes it before the proposal. Reads are answered from this
//! member's tables, after checking that these are recent enough.

use std::sync::Arc;

use base64::engine::{Engine as _, general_purpose::STANDARD};
use bytes::Bytes;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::convert;
use holdfast_base::types::KeyRange;
use holdfast_messages::pb::authpb;
use holdfast_messages::pb::etcdserverpb::auth_server::Auth;
use holdfast_messages::pb::etcdserverpb::{self as pb, ResponseHeader};
use holdfast_node::{Caller, Node};
use holdfast_state_machine::{
    AuthChange, AuthRejection, PasswordHash, Permission, PermissionKind, ROOT, Rejection,
};

use super::audit;
use super::header;
use holdfast_grpc::callers;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::status::{self, Refusal};

pub struct AuthService {
    pub node: Arc<Node>,
}

impl AuthService {
    async fn caller(&self, metadata: &MetadataMap) -> Result<Caller, Status> {
        Ok(callers::caller(&self.node, metadata).await?)
    }

    /// Proposes the change that `change` makes of `request`, on behalf of its caller.
    async fn change<T>(
        &self,
        request: Request<T>,
        change: impl FnOnce(T) -> AuthChange,
    ) -> Result<Option<ResponseHeader>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let caller = self.caller(&metadata).await?;
        let applied = audit::change_auth(&self.node, caller, &extensions, change(request)).await?;
        Ok(Some(header::at(&self.node, applied.revision)))
    }

    /// Returns the current tables and the caller.
    async fn tables(
        &self,
        metadata: &MetadataMap,
    ) -> Result<(Arc<holdfast_state_machine::Auth>, Caller), Status> {
        self.node.reader.read_barrier().await?;
        Ok((self.node.logins.auth(), self.caller(metadata).await?))
    }

    /// Returns the tables if the caller is an administrator.
    async fn tables_for_admin(
        &self,
        metadata: &MetadataMap,
    ) -> Result<Arc<holdfast_state_machine::Auth>, Status> {
        let (tables, caller) = self.tables(metadata).await?;
        caller.check_admin()?;
        Ok(tables)
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(header::current(&self.node))
    }
}

/// Decodes a bcrypt hash, or none, in base64. Returns `None` for anything else.
fn given_hash(encoded: &str) -> Option<PasswordHash> {
    let hash = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    (hash.is_empty() || hash.parse::<bcrypt::HashParts>().is_ok()).then_some(PasswordHash(hash))
}

fn refused(refusal: AuthRejection) -> Status {
    Rejection::from(refusal).into()
}

/// As in etcd, the permission is checked before the role.
fn permission(permission: Option<authpb::Permission>) -> Result<Permission, Status> {
    let permission = permission.ok_or(Refusal::PermissionNotGiven)?;
    let kind = kind(permission.perm_type);
    let range = convert::owned_range(&permission.key, &permission.range_end);
    if range.start().is_empty() || range.is_empty() {
        return Err(refused(AuthRejection::InvalidManagement));
    }
    Ok(Permission { range, kind })
}

fn kind(number: i32) -> PermissionKind {
    use authpb::permission::Type;
    match Type::try_from(number) {
        Ok(Type::Read) => PermissionKind::Read,
        Ok(Type::Write) => PermissionKind::Write,
        Ok(Type::Readwrite) => PermissionKind::ReadWrite,
        Err(_) => PermissionKind::Unknown(number),
    }
}

fn permission_response(permission: &Permission) -> authpb::Permission {
    use authpb::permission::Type;
    let range_end = match &permission.range {
        KeyRange::One(_) => Default::default(),
        KeyRange::Span { end, .. } => end.clone(),
        KeyRange::From(_) => vec![0].into(),
    };
    let perm_type = match permission.kind {
        PermissionKind::Read => Type::Read.into(),
        PermissionKind::Write => Type::Write.into(),
        PermissionKind::ReadWrite => Type::Readwrite.into(),
        PermissionKind::Unknown(number) => number,
    };
    authpb::Permission { perm_type, key: permission.range.start().clone(), range_end }
}

/// The root role has this permission, regardless of what was granted to it.
fn root_permission() -> Permission {
    Permission { range: KeyRange::From(Bytes::new()), kind: PermissionKind::ReadWrite }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let header = self.change(request, |_| AuthChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let header = self.change(request, |_| AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    /// As in etcd, this also answers callers without a login, so that clients can find out whether they need
    /// one. A user who is not an administrator gets no other information.
    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let (tables, caller) = self.tables(request.metadata()).await?;
        let enabled = tables.is_enabled();
        if caller.user().is_some() && caller.check_admin().is_err() {
            return Ok(Response::new(pb::AuthStatusResponse {
                enabled,
                ..pb::AuthStatusResponse::default()
            }));
        }
        let (header, auth_revision) = (self.header(), tables.revision());
        Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let (_, extensions, pb::AuthenticateRequest { name, password }) = request.into_parts();
        let client = Connection::from_extensions(&extensions).peer;
        let token = self.node.logins.log_in(client, &name, &password).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.header(), token }))
    }

    /// As in etcd, a hash in the request is ignored.
    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        // Hashing is expensive, so check the permission first.
        callers::admin(&self.node, request.metadata()).await?;
        let pb::AuthUserAddRequest { password, options, .. } = request.get_ref();
        let password_hash = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => Some(self.node.logins.hash_password(password.clone()).await?),
        };
        let header =
            self.change(request, |it| AuthChange::UserAdd { name: it.name, password_hash }).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let (tables, caller) = self.tables(request.metadata()).await?;
        let name = request.into_inner().name;
        if caller.user() != Some(name.as_str()) {
            caller.check_admin()?;
        }
        let user = tables.user(&name).ok_or_else(|| refused(AuthRejection::UserNotFound))?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: self.header(), roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let tables = self.tables_for_admin(request.metadata()).await?;
        let users = tables.users().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.header(), users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let header = self.change(request, |it| AuthChange::UserDelete { name: it.name }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    /// As in etcd, a hash in the request counts only without a password. Without either, the user cannot log in
    /// with a password.
    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let pb::AuthUserChangePasswordRequest { password, hashed_password, .. } = request.get_ref();
        let password_hash = match password.is_empty() {
            true => given_hash(hashed_password).ok_or_else(status::malformed_hash)?,
            false => self.node.logins.hash_password(password.clone()).await?,
        };
        let header = self
            .change(request, |it| AuthChange::UserChangePassword { name: it.name, password_hash })
            .await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let header = self
            .change(request, |it| AuthChange::UserGrantRole { user: it.user, role: it.role })
            .await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let header = self
            .change(request, |it| AuthChange::UserRevokeRole { user: it.name, role: it.role })
            .await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let header = self.change(request, |it| AuthChange::RoleAdd { name: it.name }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let (tables, caller) = self.tables(request.metadata()).await?;
        let name = request.into_inner().role;
        let calling_user = caller.user().and_then(|user| tables.user(user));
        if !calling_user.is_some_and(|user| user.roles.contains(&name)) {
            caller.check_admin()?;
        }
        let role = tables.role(&name).ok_or_else(|| refused(AuthRejection::RoleNotFound))?;
        let perm = match name.as_str() {
            ROOT => vec![permission_response(&root_permission())],
            _ => role.permissions().iter().map(permission_response).collect(),
        };
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header(), perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let tables = self.tables_for_admin(request.metadata()).await?;
        let roles = tables.roles().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header(), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let header = self.change(request, |it| AuthChange::RoleDelete { name: it.role }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let permission = permission(request.get_ref().perm.clone())?;
        let header = self
            .change(request, |it| AuthChange::RoleGrantPermission { role: it.name, permission })
            .await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let range = convert::owned_range(&request.get_ref().key, &request.get_ref().range_end);
        let header = self
            .change(request, |it| AuthChange::RoleRevokePermission { role: it.role, range })
            .await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn asked(key: &'static str, range_end: &'static str, number: i32) -> authpb::Permission {
        authpb::Permission { key: key.into(), range_end: range_end.into(), perm_type: number }
    }

    fn refusal(key: &'static str, range_end: &'static str) -> Option<(Code, String)> {
        let status = permission(Some(asked(key, range_end, 0))).err()?;
        Some((status.code(), status.message().to_owned()))
    }

    #[test]
    fn a_permission_needs_a_key_and_a_range_that_can_hold_one() {
        let invalid = (Code::InvalidArgument, "etcdserver: invalid auth management".to_owned());
        assert_eq!(refusal("", ""), Some(invalid.clone()));
        assert_eq!(refusal("", "\0"), Some(invalid.clone()));
        assert_eq!(refusal("b", "a"), Some(invalid.clone()));
        assert_eq!(refusal("b", "b"), Some(invalid));
        assert_eq!(refusal("b", ""), None);
        assert_eq!(refusal("b", "\0"), None);
        let missing = permission(None).expect_err("there is none");
        assert_eq!(missing.message(), "etcdserver: permission not given");
    }

    #[test]
    fn the_role_root_may_do_everything() {
        assert_eq!(permission_response(&root_permission()), asked("", "\0", 2));
    }

    #[test]
    fn a_permission_is_returned_as_it_was_granted() {
        for (end, number) in [("", 0), ("c", 1), ("\0", 2), ("", 7)] {
            let granted = permission(Some(asked("b", end, number))).expect("a permission");
            assert_eq!(permission_response(&granted), asked("b", end, number));
        }
    }
}
