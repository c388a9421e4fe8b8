//! The Accounts service of `holdfast.v1`: what a user can have beyond etcd's password and roles.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::administrator;
use holdfast_etcd_api::audit::change_auth;
use holdfast_grpc::status::{accounts_status, bad_rotation};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::accounts_server::Accounts;
use holdfast_node::Node;
use holdfast_state_machine::{AuthChange, AuthRejection, Rejection};

/// A longer time is probably a mistake in the unit, and the old password would stay unnoticed.
const MAX_KEEP_DAYS: u64 = 366;
const SECONDS_PER_DAY: u64 = 86_400;

pub struct AccountsService {
    pub node: Arc<Node>,
}

impl AccountsService {
    async fn accounts(&self, only: Option<&str>) -> Result<Vec<pb::Account>, Status> {
        let auth = self.node.logins.auth();
        let old_logins = self.node.logins.old_logins().await.map_err(accounts_status)?;
        let users = auth.users().filter(|(name, _)| only.is_none_or(|only| only == *name));
        let accounts = users.map(|(name, user)| pb::Account {
            name: name.to_owned(),
            roles: user.roles.iter().cloned().collect(),
            has_password: user.password_hash.is_some(),
            may_back_up: user.may_back_up,
            old_password_ends_unix_seconds: user
                .old_password
                .as_ref()
                .map_or(0, |old| old.ends_unix_seconds),
            sessions_with_old_password: old_logins.get(name).copied().unwrap_or(0),
        });
        Ok(accounts.collect())
    }

    async fn account(&self, name: &str) -> Result<pb::Account, Status> {
        let missing = || accounts_status(Rejection::from(AuthRejection::UserNotFound).into());
        self.accounts(Some(name)).await?.pop().ok_or_else(missing)
    }
}

#[tonic::async_trait]
impl Accounts for AccountsService {
    async fn rotate_password(
        &self,
        request: Request<pb::RotatePasswordRequest>,
    ) -> Result<Response<pb::Account>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let pb::RotatePasswordRequest { name, password, keep_old_seconds } = request;
        let caller = administrator(&self.node, &metadata).await?;
        if password.is_empty() || !(1..=MAX_KEEP_DAYS * SECONDS_PER_DAY).contains(&keep_old_seconds)
        {
            return Err(bad_rotation(MAX_KEEP_DAYS));
        }
        // First, because it refuses a password of which bcrypt would compare only the beginning.
        let password_hash = self.node.logins.hash_password(password.clone()).await?;
        let is_repeated =
            self.node.logins.is_password_of(&name, password).await.map_err(accounts_status)?;
        if !is_repeated {
            let old_ends_unix_seconds = self.node.logins.password_deadline(keep_old_seconds);
            let name = name.clone();
            let change =
                AuthChange::UserRotatePassword { name, password_hash, old_ends_unix_seconds };
            change_auth(&self.node, caller, &extensions, change).await.map_err(accounts_status)?;
        }
        self.account(&name).await.map(Response::new)
    }

    async fn allow_backups(
        &self,
        request: Request<pb::AllowBackupsRequest>,
    ) -> Result<Response<pb::Account>, Status> {
        let (metadata, extensions, pb::AllowBackupsRequest { name, allowed }) =
            request.into_parts();
        let caller = administrator(&self.node, &metadata).await?;
        let change = AuthChange::UserAllowBackups { name: name.clone(), allowed };
        change_auth(&self.node, caller, &extensions, change).await.map_err(accounts_status)?;
        self.account(&name).await.map(Response::new)
    }

    async fn list_accounts(
        &self,
        request: Request<pb::ListAccountsRequest>,
    ) -> Result<Response<pb::ListAccountsResponse>, Status> {
        administrator(&self.node, request.metadata()).await?;
        let accounts = match request.get_ref().name.as_str() {
            "" => self.accounts(None).await?,
            name => vec![self.account(name).await?],
        };
        Ok(Response::new(pb::ListAccountsResponse { accounts }))
    }
}
