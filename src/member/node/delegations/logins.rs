//! Delegations for logins.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::node::{
    Applied, Caller, Credentials, Failure, LoginFailure, Node, PasswordFailure, SessionLogin,
};
use holdfast_state::machine::{
    Auth, AuthChange, Command, PasswordHash, Principal, Right, SessionAction,
};
use holdfast_state::types::LeaseId;

impl Node {
    pub async fn log_in(
        &self,
        client: Option<SocketAddr>,
        name: &str,
        password: &str,
    ) -> Result<String, LoginFailure> {
        self.logins.log_in(client, name, password).await
    }

    pub async fn caller_by_password(
        &self,
        client: Option<SocketAddr>,
        hold: Option<LeaseId>,
        name: &str,
        password: &str,
    ) -> Result<Caller, LoginFailure> {
        self.logins.caller_by_password(client, hold, name, password).await
    }

    pub async fn hash_password(&self, password: String) -> Result<PasswordHash, PasswordFailure> {
        self.logins.hash_password(password).await
    }

    pub async fn is_password_of(&self, name: &str, password: String) -> Result<bool, Failure> {
        self.logins.is_password_of(name, password).await
    }

    pub fn password_checks(&self) -> usize {
        self.logins.password_checks()
    }

    pub fn charge_user_of_session(&self, lease: LeaseId) -> bool {
        self.logins.charge_user_of_session(lease)
    }

    pub fn auth_enabled(&self) -> bool {
        self.logins.auth_enabled()
    }

    pub fn auth(&self) -> Arc<Auth> {
        self.logins.auth()
    }

    pub async fn caller(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        self.logins.caller(credentials).await
    }

    pub async fn await_token(&self, token: Option<&str>) {
        self.logins.await_token(token).await
    }

    pub async fn catch_up_with_token(&self, token: Option<&str>) -> Result<(), Failure> {
        self.logins.catch_up_with_token(token).await
    }

    pub fn caller_now(&self, credentials: Credentials<'_>) -> Result<Caller, Failure> {
        self.logins.caller_now(credentials)
    }

    pub fn check_auth_unchanged(&self, caller: &Caller) -> Result<(), Failure> {
        self.logins.check_auth_unchanged(caller)
    }

    pub fn check_lease(&self, caller: &Caller, right: Right, id: LeaseId) -> Result<(), Failure> {
        self.logins.check_lease(caller, right, id)
    }

    pub async fn propose_for(&self, caller: Caller, command: Command) -> Result<Applied, Failure> {
        self.logins.propose_for(caller, command).await
    }

    pub async fn propose_untimed_for(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Applied, Failure> {
        self.logins.propose_untimed_for(caller, command).await
    }

    pub async fn change_auth(
        &self,
        caller: Caller,
        change: AuthChange,
    ) -> Result<Applied, Failure> {
        self.logins.change_auth(caller, change).await
    }

    pub fn password_deadline(&self, seconds: u64) -> u64 {
        self.logins.password_deadline(seconds)
    }

    pub async fn old_logins(&self) -> Result<BTreeMap<String, u64>, Failure> {
        self.logins.old_logins().await
    }

    pub fn session_caller(
        &self,
        credentials: Credentials<'_>,
        lease: LeaseId,
    ) -> Result<Caller, Failure> {
        self.session_caller_for(credentials.into(), lease)
    }

    pub(crate) fn session_caller_for(
        &self,
        login: SessionLogin<'_>,
        lease: LeaseId,
    ) -> Result<Caller, Failure> {
        self.logins.session_caller(login, lease)
    }

    pub(crate) fn new_login(
        &self,
        login: SessionLogin<'_>,
        lease: LeaseId,
    ) -> Option<SessionAction> {
        self.logins.new_login(login, lease)
    }

    pub fn expire_tokens(&self) {
        self.logins.expire_tokens()
    }

    pub fn revocations(&self) -> watch::Receiver<()> {
        self.logins.revocations()
    }

    pub fn present_rights(&self, user: Option<&Principal>) -> Result<Caller, Failure> {
        self.logins.present_rights(user)
    }

    pub fn voucher(&self, caller: &Caller) -> Option<String> {
        self.logins.voucher(caller)
    }

    pub fn session_user(&self, lease: LeaseId) -> Option<String> {
        self.logins.session_user(lease)
    }
}
