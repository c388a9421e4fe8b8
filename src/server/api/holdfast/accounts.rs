//! The Accounts service of `holdfast.v1`: what a user can have beyond etcd's password and roles.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use tonic::{Request, Response, Status};

use super::administrator;
use holdfast_etcd_api::audit::change_auth;
use holdfast_grpc::status::{accounts_status, bad_rotation};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::account::{HostUse, OldSession};
use holdfast_messages::pb::holdfastpb::accounts_server::Accounts;
use holdfast_node::{HostUses, Node, report};
use holdfast_state_machine::{AuthChange, AuthRejection, Rejection, Session};

/// A longer time is probably a mistake in the unit, and the old password would stay unnoticed.
const MAX_KEEP_DAYS: u64 = 366;
const SECONDS_PER_DAY: u64 = 86_400;
/// The clients of an old password that one response lists.
const MAX_SESSIONS: usize = 100;
const MAX_HOSTS: usize = 1_000;

pub struct AccountsService {
    pub node: Arc<Node>,
}

impl AccountsService {
    /// All users, or `only` one, which must exist. Only that has the lists of its old password's clients.
    async fn accounts(&self, only: Option<&str>) -> Result<pb::ListAccountsResponse, Status> {
        let auth = self.node.logins.auth();
        if only.is_some_and(|name| auth.user(name).is_none()) {
            return Err(accounts_status(Rejection::from(AuthRejection::UserNotFound).into()));
        }
        let users = auth.users().filter(|(name, _)| only.is_none_or(|only| only == *name));
        let users = Vec::from_iter(users);
        let mut old_logins = self.node.logins.old_logins().await.map_err(accounts_status)?;
        let (mut hosts, unasked_members) = match users.iter().any(|it| it.1.old_password.is_some())
        {
            true => self.hosts_with_old_passwords().await,
            false => Default::default(),
        };
        let (max_sessions, max_hosts) =
            if only.is_some() { (MAX_SESSIONS, MAX_HOSTS) } else { (0, 0) };
        let accounts = users.into_iter().map(|(name, user)| {
            let sessions = old_logins.remove(name).unwrap_or_default();
            let hosts = hosts.remove(name).unwrap_or_default();
            let old_session = |it: Session| OldSession { owner: it.owner, client: it.client };
            pb::Account {
                name: name.to_owned(),
                roles: user.roles.iter().cloned().collect(),
                has_password: user.password_hash.is_some(),
                may_back_up: user.may_back_up,
                old_password_ends_unix_seconds: user
                    .old_password
                    .as_ref()
                    .map_or(0, |old| old.ends_unix_seconds),
                sessions_with_old_password: sessions.len() as u64,
                old_sessions: sessions.into_iter().take(max_sessions).map(old_session).collect(),
                outdated_hosts: hosts.iter().filter(|it| is_outdated(it)).count() as u64,
                hosts_with_old_password: hosts.into_iter().take(max_hosts).collect(),
            }
        });
        Ok(pb::ListAccountsResponse { accounts: accounts.collect(), unasked_members })
    }

    /// Those of each user on all members, in the order of the proto. Also the names of the members that have not answered.
    async fn hosts_with_old_passwords(&self) -> (BTreeMap<String, Vec<HostUse>>, Vec<String>) {
        let members = self.node.replica.members();
        let answers = members.iter().map(|member| report::password_uses(&self.node, member.id));
        let answers = join_all(answers).await;
        let (mut merged, mut unasked) = (HostUses::new(), Vec::new());
        for (member, answer) in members.into_iter().zip(answers) {
            match answer {
                Some(uses) => {
                    uses.into_iter().for_each(|(key, it)| merged.entry(key).or_default().merge(it))
                }
                None if member.name.is_empty() => unasked.push(member.id.to_string()),
                None => unasked.push(member.name),
            }
        }
        let mut by_user = BTreeMap::<_, Vec<_>>::new();
        for ((user, host), uses) in merged.into_iter().filter(|(_, it)| it.old_unix_seconds > 0) {
            by_user.entry(user).or_default().push(HostUse {
                address: host.to_string(),
                old_password_unix_seconds: uses.old_unix_seconds,
                new_password_unix_seconds: uses.current_unix_seconds,
            });
        }
        for hosts in by_user.values_mut() {
            hosts.sort_by_key(|it| Reverse((is_outdated(it), it.old_password_unix_seconds)));
        }
        (by_user, unasked)
    }

    async fn account(&self, name: &str) -> Result<pb::Account, Status> {
        Ok(self.accounts(Some(name)).await?.accounts.remove(0))
    }
}

/// Within one second the order is unknown, so the host may still have the old password.
fn is_outdated(host: &HostUse) -> bool {
    host.new_password_unix_seconds <= host.old_password_unix_seconds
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
        let only = Some(request.get_ref().name.as_str()).filter(|name| !name.is_empty());
        self.accounts(only).await.map(Response::new)
    }
}
