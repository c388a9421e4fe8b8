//! Admits each command, and has the router put it into the log.

mod pause;

use std::borrow::Borrow;
use std::pin::pin;
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use self::pause::HeldBack;
use crate::Applied;
use crate::disk::growth;
use crate::memory::MemoryGuard;
use holdfast_forwarding::proposals::Router;
use holdfast_forwarding::proposals::calls::Answer;
use holdfast_forwarding::proposals::write_limit::{Permit, WriteLimit};
use holdfast_raft::replica::{Failure, Replica};
use holdfast_state_machine::{Command, Cost, Principal, Reply};

/// The next proposal waits until this is dropped.
pub(crate) type Turn = Option<futures::channel::oneshot::Sender<()>>;

/// Proposes the commands that this member has the version, the space and the memory for.
pub struct Proposer {
    pub(crate) replica: Arc<Replica>,
    pub(crate) router: Arc<Router>,
    pub(crate) write_limit: Arc<WriteLimit>,
    pub(crate) memory_guard: Arc<MemoryGuard>,
    /// Set once the cluster is known to be in no [`pause`].
    pub(crate) is_pause_over: AtomicBool,
    pub(crate) guards: Arc<pause::Guards>,
}

impl Proposer {
    /// Proposes `command` in the name of `principal`, and returns the result of applying it here. For clients see
    /// [`Logins::propose_for`](crate::Logins::propose_for).
    ///
    /// # Errors
    ///
    /// [`Failure::Rejected`] if the state machine rejected the command, on all members alike. After
    /// [`Failure::TimedOut`] or [`Failure::Unknown`] the command may or may not be applied. After any other
    /// error it is not.
    pub async fn propose(
        &self,
        principal: Option<Principal>,
        command: impl Borrow<Command>,
    ) -> Result<Applied, Failure> {
        if *self.replica.stopping.borrow() {
            return Err(Failure::Stopping);
        }
        let answer = self.replica.with_timeout(pin!(self.call(principal, command.borrow()))).await;
        let answer = answer.inspect_err(|_| self.replica.meters().proposals_failed.increment())?;
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// Like [`Proposer::propose`], but never times out and still works during shutdown. For commands whose
    /// outcome must be known, or that undo something.
    pub async fn propose_untimed(
        &self,
        principal: Option<Principal>,
        command: impl Borrow<Command>,
    ) -> Result<Applied, Failure> {
        let answer = self.call(principal, command.borrow()).await?;
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// As [`Proposer::propose_untimed`] on the leader of `term`, but the command never enters the log in a later term. So
    /// the state of the next leader shows its outcome. It waits for room in the log as long as that takes, and then drops `turn`.
    pub async fn propose_in_term(
        &self,
        term: u64,
        principal: Option<Principal>,
        command: Command,
        turn: Turn,
    ) -> Result<Applied, Failure> {
        self.replica.check_version(&command)?;
        let mut guards = Vec::new();
        if self.is_paused_for(&command) {
            match Box::pin(self.hold_back(principal.as_ref(), &command)).await? {
                HeldBack::Behind(placed) => guards = placed,
                HeldBack::Busy { revision } => return Ok(Applied { revision, reply: Reply::Busy }),
            }
        }
        let cost = self.write_limit.cost(principal.as_ref(), &command);
        // Without a wait for another leader, because the next commands of the session wait for this one.
        if !self.fits_disks(&command, cost) {
            return Err(self.disk_refusal());
        }
        let permit = self.admit(principal.as_ref(), &command, cost, true).await?.0;
        let (id, payload) = self.router.encode(principal, &command, self.router.time_in(term)?)?;
        drop(command);
        let append = async move |router: &Router| {
            let mut call = router.append_in_term(term, id, payload, permit)?;
            drop(turn);
            call.answer().await
        };
        let answer = if guards.is_empty() {
            append(&self.router).await?
        } else {
            let router = self.router.clone();
            self.behind(guards, async move { append(&router).await }).await?
        };
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// Whether `commands` may be proposed as a series. If not, each has to be proposed alone. A series is not held back for
    /// a [`pause`], so every caller must ask.
    pub fn accepts_series(&self, commands: &[Command]) -> bool {
        let passes = |command| {
            // Space does not depend on the caller.
            let cost = self.write_limit.cost(None, command);
            cost.rewrites == 0
                && !self.is_paused_for(command)
                && self.memory_guard.has_space(command, cost)
                && self.fits_disks(command, cost)
        };
        commands.iter().all(passes)
    }

    /// As [`Proposer::propose_in_term`], for commands of one session that are accepted as a series. Returns the result of each.
    pub async fn propose_series(
        &self,
        term: u64,
        principal: Option<Principal>,
        commands: Vec<Command>,
        turn: Turn,
    ) -> Result<Vec<Result<Applied, Failure>>, Failure> {
        let permit = self.admit_series(principal.as_ref(), &commands, true).await?;
        let (id, payload) =
            self.router.encode_series(principal, &commands, self.router.time_in(term)?)?;
        let mut call = self.router.append_in_term(term, id, payload, permit)?;
        drop((commands, turn));
        call.answer().await.map(each_result)
    }

    /// As [`Proposer::propose_untimed`], for a series or a chain that is accepted. It works on any member.
    pub async fn propose_series_untimed(
        &self,
        principal: Option<Principal>,
        commands: &[Command],
    ) -> Result<Vec<Result<Applied, Failure>>, Failure> {
        let permit = self.admit_series(principal.as_ref(), commands, false).await?;
        self.router.submit_series(principal, commands, permit).await.map(each_result)
    }

    async fn admit_series(
        &self,
        principal: Option<&Principal>,
        commands: &[Command],
        is_patient: bool,
    ) -> Result<Option<Permit>, Failure> {
        let costs = commands.iter().map(|it| self.write_limit.cost(principal, it));
        let cost = costs.fold(Cost::default(), |sum, cost| sum + cost);
        self.write_limit.admit(commands, cost, is_patient).await
    }

    /// Checks that the store has space for `command`, and waits for room in the log. Returns its cost at that moment.
    async fn admit(
        &self,
        principal: Option<&Principal>,
        command: &Command,
        mut cost: Cost,
        is_patient: bool,
    ) -> Result<(Option<Permit>, Cost), Failure> {
        self.memory_guard.check_space(principal, command, cost).await?;
        let permit = self.write_limit.admit(from_ref(command), cost, is_patient).await?;
        // The memory of clients limits how much data waits in other commands. One that copies stored values has no data, so
        // any number of those may have passed the first check together.
        if cost.rewrites > 0 {
            cost = self.write_limit.cost(principal, command);
            self.memory_guard.check_space(principal, command, cost).await?;
        }
        Ok((permit, cost))
    }

    fn fits_disks(&self, command: &Command, cost: Cost) -> bool {
        let grants_locks = || growth::grants_locks(&self.replica, || self.memory_guard.compacts());
        growth::fits(growth::shared_room(&self.replica), command, cost.growth_bytes, grants_locks)
            || self.memory_guard.needs_no_space(command)
    }

    async fn check_disk_space(&self, command: &Command, cost: Cost) -> Result<(), Failure> {
        // Boxed, so that the future of every write stays small.
        if self.fits_disks(command, cost) || Box::pin(growth::has_leader_room(&self.replica)).await
        {
            return Ok(());
        }
        Err(self.disk_refusal())
    }

    fn disk_refusal(&self) -> Failure {
        // A full member is leaving the cluster, which may well have room.
        if self.replica.is_too_full() { Failure::NoLeader } else { Failure::DiskFull }
    }

    /// Proposes `command` as an entry, and waits until it is applied here.
    async fn call(
        &self,
        principal: Option<Principal>,
        command: &Command,
    ) -> Result<Answer, Failure> {
        if self.is_paused_for(command) {
            // Boxed, so that the future of every write stays small.
            return Box::pin(self.submit_in_pause(principal, command)).await;
        }
        self.submit(principal, command).await
    }

    async fn submit_in_pause(
        &self,
        principal: Option<Principal>,
        command: &Command,
    ) -> Result<Answer, Failure> {
        let guards = match self.hold_back(principal.as_ref(), command).await? {
            HeldBack::Behind(guards) => guards,
            HeldBack::Busy { revision } => {
                return Ok(Answer { revision, reply: Ok(Reply::Busy), further: Vec::new() });
            }
        };
        let (permit, router) =
            (self.permit(principal.as_ref(), command).await?, self.router.clone());
        let command = command.clone();
        self.behind(guards, async move { router.submit(principal, &command, permit).await }).await
    }

    async fn submit(
        &self,
        principal: Option<Principal>,
        command: &Command,
    ) -> Result<Answer, Failure> {
        let permit = self.permit(principal.as_ref(), command).await?;
        self.router.submit(principal, command, permit).await
    }

    /// Makes all checks of a single command, and waits for room in the log.
    async fn permit(
        &self,
        principal: Option<&Principal>,
        command: &Command,
    ) -> Result<Option<Permit>, Failure> {
        self.replica.check_version(command)?;
        let cost = self.write_limit.cost(principal, command);
        self.check_disk_space(command, cost).await?;
        let (permit, cost) = self.admit(principal, command, cost, false).await?;
        // After the wait, during which other commands may have taken memory.
        self.memory_guard.check_memory(command, cost)?;
        Ok(permit)
    }
}

fn each_result(Answer { revision, reply, further }: Answer) -> Vec<Result<Applied, Failure>> {
    let all = std::iter::once((revision, reply)).chain(further);
    all.map(|(revision, reply)| Ok(Applied { revision, reply: reply? })).collect()
}
