//! The calls about users and roles that several commands make.

use bytes::Bytes;

use crate::cli::admin::print::shown;
use crate::cli::admin::{Caller, Result};
use crate::cli::client::Cause;
use crate::cli::notice;
use holdfast_messages::pb::authpb::Permission;
use holdfast_messages::pb::authpb::permission::Type;
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::holdfastpb::{
    Account, AllowBackupsRequest, ListAccountsRequest, ListAccountsResponse,
};

pub const ROOT: &str = "root";

pub(in crate::cli::admin) async fn is_auth_enabled(caller: &mut Caller) -> Result<bool> {
    Ok(caller.read::<pb::AuthStatusResponse>("Auth/AuthStatus", ()).await?.enabled)
}

pub(super) async fn user_names(caller: &mut Caller) -> Result<Vec<String>> {
    Ok(caller.read::<pb::AuthUserListResponse>("Auth/UserList", ()).await?.users)
}

pub(in crate::cli::admin) async fn roles_of(
    caller: &mut Caller,
    user: &str,
) -> Result<Vec<String>> {
    let request = pb::AuthUserGetRequest { name: user.to_owned() };
    Ok(caller.read::<pb::AuthUserGetResponse>("Auth/UserGet", request).await?.roles)
}

pub(in crate::cli::admin) async fn permissions_of(
    caller: &mut Caller,
    role: &str,
) -> Result<Vec<Permission>> {
    let request = pb::AuthRoleGetRequest { role: role.to_owned() };
    Ok(caller.read::<pb::AuthRoleGetResponse>("Auth/RoleGet", request).await?.perm)
}

/// The account `name`, or all if that is empty. `None` on etcd, or if the caller lacks the role root.
pub(super) async fn accounts(caller: &mut Caller, name: &str) -> Result<Option<Vec<Account>>> {
    let request = ListAccountsRequest { name: name.to_owned() };
    match caller.read::<ListAccountsResponse>("/holdfast.v1.Accounts/ListAccounts", request).await {
        Err(error) if error.is(Cause::Unimplemented) || error.is(Cause::Denied) => Ok(None),
        found => {
            let ListAccountsResponse { accounts, unasked_members } = found?;
            for member in unasked_members.iter().map(shown) {
                notice::print(format_args!(
                    "member {member} has not reported which hosts use an old password"
                ));
            }
            Ok(Some(accounts))
        }
    }
}

/// All users with only their names and roles, as etcd's API has them.
pub(super) async fn plain_accounts(caller: &mut Caller) -> Result<Vec<Account>> {
    let mut accounts = Vec::new();
    for name in user_names(caller).await? {
        match roles_of(caller, &name).await {
            Err(error) if error.is(Cause::UserNotFound) => {}
            roles => accounts.push(Account { name, roles: roles?, ..Account::default() }),
        }
    }
    Ok(accounts)
}

pub(super) async fn grant_role(caller: &mut Caller, user: &str, role: &str) -> Result {
    let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    caller.change("Auth/UserGrantRole", request).await
}

pub fn permission(kind: Type, (key, range_end): (Bytes, Bytes)) -> Permission {
    Permission { perm_type: kind.into(), key, range_end }
}

pub(super) async fn permit(caller: &mut Caller, role: &str, permission: Permission) -> Result {
    let request =
        pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(permission) };
    caller.change("Auth/RoleGrantPermission", request).await
}

pub(super) async fn allow_backups(caller: &mut Caller, user: &str, allowed: bool) -> Result {
    let request = AllowBackupsRequest { name: user.to_owned(), allowed };
    caller.change("/holdfast.v1.Accounts/AllowBackups", request).await
}

/// Fails on etcd, which can neither rotate passwords nor allow backups. `feature` is the one that the command needs.
pub(super) async fn require_accounts(caller: &mut Caller, feature: &str) -> Result {
    if caller.is_holdfast().await? {
        return Ok(());
    }
    let address = caller.endpoints.address();
    Err(format!("nothing was changed: {feature} needs Holdfast, but {address} runs etcd").into())
}
