//! Proposes commands in the name of a client, while users and roles change.
//!
//! Apply rejects a command if any user or role has changed since its caller was authenticated, because that may have
//! ended the login. Three rules keep this from the client:
//!
//! 1. A command gets the latest revision when it leaves this member, unless some login has ended since its check.
//! 2. After such a rejection, which changes nothing, the caller is authenticated again and the command is repeated.
//! 3. Changes that follow each other leave gaps for those repetitions ([`super::pacing`]).

use std::borrow::Borrow;

use tokio::time::Instant;

use super::{Caller, Logins, Proof, old_revision_error};
use crate::Applied;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthChange, AuthRejection, Command, Rejection};

impl Logins {
    /// Like [`Proposer::propose`](crate::Proposer::propose), in the name of a client.
    ///
    /// # Errors
    ///
    /// Also [`Failure::TooManyRequests`], if changes of users and roles have overtaken it for the whole time of a call.
    pub async fn propose_for(
        &self,
        mut caller: Caller,
        command: Command,
    ) -> Result<Applied, Failure> {
        if caller.proof.is_none() {
            return self.proposer.propose(None, &command).await;
        }
        let mut first_repeated_at = None;
        loop {
            match self.proposer.propose(caller.principal.take(), &command).await {
                Err(failure) if caller.is_outdated_by(&failure) => {}
                other => return other,
            }
            caller = self.caller_with(caller.proof)?;
            let first_repeated_at = first_repeated_at.get_or_insert_with(Instant::now);
            if first_repeated_at.elapsed() >= self.replica.limits.call_timeout {
                return Err(Failure::TooManyRequests);
            }
        }
    }

    /// Like [`Logins::propose_for`], for commands of which each is applied only after the success of the one before. Only
    /// the last may be that of a session. Returns whether all have succeeded. Where possible, they take one commit.
    pub async fn propose_chain_for(
        &self,
        caller: &Caller,
        mut commands: &[Command],
    ) -> Result<bool, Failure> {
        if commands.len() > 1
            && !*self.replica.stopping.borrow()
            && self.proposer.accepts_series(commands)
        {
            let chain = self.proposer.propose_series_untimed(caller.principal.clone(), commands);
            let results = self.replica.with_timeout(chain).await?;
            match results.last().expect("the first command is always applied") {
                Err(failure) if caller.is_outdated_by(failure) => {
                    commands = &commands[results.len() - 1..];
                }
                Err(failure) => return Err(failure.clone()),
                Ok(last) => return Ok(last.reply.is_success()),
            }
        }
        for command in commands {
            if !self.propose_for(caller.clone(), command.clone()).await?.reply.is_success() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`Logins::propose_for`], without a timeout.
    pub async fn propose_untimed_for(
        &self,
        caller: &Caller,
        command: impl Borrow<Command>,
    ) -> Result<Applied, Failure> {
        let mut caller = caller.clone();
        loop {
            match self.proposer.propose_untimed(caller.principal.take(), command.borrow()).await {
                Err(failure) if caller.is_outdated_by(&failure) => {}
                other => return other,
            }
            caller = self.caller_with(caller.proof)?;
        }
    }

    /// Like [`Logins::propose_for`], for a change of users or roles.
    ///
    /// # Errors
    ///
    /// Also [`Failure::TooManyRequests`], if it has waited behind other changes for the whole time of a call.
    pub async fn change_auth(
        &self,
        caller: Caller,
        change: AuthChange,
    ) -> Result<Applied, Failure> {
        // Apply refuses the changes of other users, so those must not delay an administrator's.
        if caller.check_admin().is_err() {
            return self.propose_for(caller, Command::Auth(change)).await;
        }
        let turn = tokio::time::timeout(self.replica.limits.call_timeout, self.state.pacer.turn());
        let _turn = turn.await.map_err(|_| Failure::TooManyRequests)?;
        // The login may have ended during the wait. A signed token is not checked again, because each change voids it.
        let caller = match caller.proof {
            Some(Proof::Signed(_)) => caller,
            proof => self.caller_with(proof)?,
        };
        self.propose_for(caller, Command::Auth(change)).await
    }
}

impl Caller {
    /// Whether `failure` only means that this caller was authenticated with an earlier state.
    fn is_outdated_by(&self, failure: &Failure) -> bool {
        match self.auth {
            Some(_) => *failure == old_revision_error(),
            // This member had not applied AuthEnable yet.
            None => {
                self.proof.is_some() && *failure == Rejection::from(AuthRejection::UserEmpty).into()
            }
        }
    }
}
