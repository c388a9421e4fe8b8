//! Opens, attaches or resumes a session, and decides who may keep it.

use super::Client;
use super::messages::Begin;
use crate::http::polled;
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_node::{Applied, Caller, Node, SessionLogin};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    AuthRejection, Command, Rejection, Reply, Right, SessionAction, SessionCommand,
    SessionRejection,
};

/// A session, as one stream uses it.
#[derive(Clone, Copy)]
pub(super) struct Attachment<'a> {
    pub node: &'a Node,
    pub client: Client<'a>,
    login: SessionLogin<'a>,
    pub lease: LeaseId,
    pub epoch: u64,
    /// The revision of users and roles at which the client last had the rights to all keys of the lease.
    checked_at: Option<u64>,
}

impl<'a> Attachment<'a> {
    pub fn new(node: &'a Node, client: Client<'a>, begin: &Begin) -> Attachment<'a> {
        let (lease, epoch) = match *begin {
            Begin::Open { .. } => (node.new_lease_id(), 1),
            Begin::Attach { lease, epoch, .. } | Begin::Resume { lease, epoch, .. } => {
                (lease, epoch)
            }
        };
        Attachment {
            node,
            client,
            login: client.credentials.into(),
            lease,
            epoch,
            checked_at: None,
        }
    }

    /// Makes this stream the session's. Returns the TTL for which the lease was renewed.
    pub async fn begin(&mut self, begin: &Begin) -> Result<i64, Failure> {
        let (node, credentials, client) =
            (self.node, self.client.credentials, self.client.address.to_owned());
        let (caller, action) = match begin {
            Begin::Open { owner, ttl_seconds } => {
                let ttl_seconds = node.limits().min_lease_ttl_seconds.max(*ttl_seconds);
                (
                    node.logins.caller(credentials).await?,
                    SessionAction::Open { ttl_seconds, owner: owner.clone(), client },
                )
            }
            Begin::Attach { .. } => {
                node.logins.catch_up_with_token(credentials.token).await?;
                // The token that an HTTP hold remembers must not turn it into a session that takes further locks.
                if node.session_epoch(self.lease).is_some_and(polled::is_polled_epoch) {
                    node.logins.caller_now(credentials)?;
                }
                (self.renewer()?, SessionAction::Attach { client })
            }
            Begin::Resume { .. } => {
                self.check_epoch()?;
                let is_own = self.renewer()?.user().is_none_or(|user| {
                    node.logins.session_user(self.lease).as_deref() == Some(user)
                });
                return if is_own {
                    Ok(0)
                } else {
                    Err(Rejection::from(AuthRejection::UserEmpty).into())
                };
            }
        };
        let ttl_seconds = match self.propose_first(&caller, action).await?.reply {
            Reply::LeaseGranted { ttl_seconds, .. } => ttl_seconds,
            Reply::LeaseRenewed(ttls) => ttls[0].expect("a session has a lease"),
            other => unreachable!("a session began with {other:?}"),
        };
        if let Some(action) = self.new_login() {
            node.logins.propose_for(caller, self.command(action)).await?;
        }
        if mutant::is("session-leaks") {
            std::hint::black_box(Box::leak(Box::new([1_u8; 200])));
        }
        if mutant::is("ttl-overstated") {
            return Ok(2 * ttl_seconds);
        }
        Ok(ttl_seconds)
    }

    /// Proposes Open or Attach. An Open takes the login with it, which saves a commit. An Attach must not: if it loses a race
    /// for its epoch, the login would still replace that of the winner.
    async fn propose_first(
        &self,
        caller: &Caller,
        action: SessionAction,
    ) -> Result<Applied, Failure> {
        let Node { replica, proposer, logins, .. } = self.node;
        let is_open = matches!(action, SessionAction::Open { .. });
        let first = self.command(action);
        if is_open
            && let Some(login) = self.new_login()
            && let series = [first.clone(), self.command(login)]
            && proposer.accepts_series(&series)
        {
            let proposal = proposer.propose_series_untimed(caller.principal().cloned(), &series);
            match replica.with_timeout(proposal).await?.remove(0) {
                // Unlike a single command, a series is not repeated after a change of users or roles.
                Err(Failure::Rejected(Rejection::Auth(_))) => {}
                opened => return opened,
            }
        }
        logins.propose_for(caller.clone(), first).await
    }

    /// Set unless the session remembers the token of this stream, or cannot.
    pub fn new_login(&self) -> Option<SessionAction> {
        self.node.logins.new_login(self.login, self.lease)
    }

    pub fn command(&self, action: SessionAction) -> Command {
        Command::Session(SessionCommand { lease: self.lease, epoch: self.epoch, action })
    }

    /// A login can end while the stream lasts, so it is checked for each command.
    pub fn caller_for(&self, action: &SessionAction) -> Result<Caller, Failure> {
        if mutant::is("enter-needs-fresh-token") && matches!(action, SessionAction::Enter(_)) {
            return self.node.logins.caller_now(self.client.credentials);
        }
        self.node.logins.session_caller(self.login, self.lease)
    }

    /// The caller, if it has the rights that LeaseKeepAlive needs.
    pub fn renewer(&mut self) -> Result<Caller, Failure> {
        let revision = self.node.logins.auth_enabled().then(|| self.node.logins.auth().revision());
        let caller = self.node.logins.session_caller(self.login, self.lease)?;
        if mutant::is("renewed-without-rights") {
            return Ok(caller);
        }
        if revision != self.checked_at {
            self.node.logins.check_lease(&caller, Right::Write, self.lease)?;
            self.checked_at = revision;
        }
        Ok(caller)
    }

    pub fn check_epoch(&self) -> Result<(), Failure> {
        if mutant::is("epoch-unchecked") && self.node.session_epoch(self.lease).is_some() {
            return Ok(());
        }
        match self.node.session_epoch(self.lease) {
            Some(epoch) if epoch == self.epoch => Ok(()),
            Some(_) => Err(Rejection::from(SessionRejection::Superseded).into()),
            None => Err(Rejection::from(SessionRejection::Ended).into()),
        }
    }
}
