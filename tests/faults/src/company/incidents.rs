//! Carries out the incidents of a plan, and records the evidence that each has struck.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use etcd_client::{AlarmAction, AlarmType, DeleteOptions};
use futures::future::try_join_all;
use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::pb::holdfast::v1::{GetRequest, GetResponse};
use holdfast_e2e::raw;
use holdfast_e2e::timestamp::now;
use tokio::time::{Instant, sleep, timeout};

use super::entries::{Blow, Entry, Hit, Period};
use super::plan::{Incident, Target};
use super::{Journal, floods};
use crate::overload::Outcome;
use crate::overload::flood::Flood;
use crate::overload::neighbour::{DATA_KEYS, fill};
use crate::overload::table::{self, Neighbour};
use crate::record::{EventKind, EventLog};
use crate::workloads::libraries::Workers;

const FLOOD_DURATION: Duration = Duration::from_secs(10);
/// The keys and locks of the floods.
const NOISE: &str = "noise";
/// The neighbour's values, which fill the store.
const STOCK: &str = "stock/";
const STOCK_VALUE_BYTES: usize = 256 << 10;
const STOCK_WRITERS: usize = 8;
/// The end of the text with which a full store or a low disk refuses a write.
pub(super) const NO_SPACE: &str = "database space exceeded";

/// The limit for one step of the operator or the neighbour, with all its attempts. It outlasts every outage.
const PATIENCE: Duration = Duration::from_secs(90);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Incidents<'a> {
    root: Addresses,
    noisy: Addresses,
    neighbours: Vec<Neighbour>,
    machines: Workers,
    log: &'a EventLog,
    journal: Journal,
    full_since: Duration,
}

/// An incident whose part before the fault is done.
pub(super) struct Begun(Incident, Option<Flood>);

impl<'a> Incidents<'a> {
    /// Adds the noisy user with its data, and waits until the machines work.
    pub async fn prepare(
        root: &Addresses,
        mut machines: Workers,
        log: &'a EventLog,
        journal: Journal,
    ) -> Result<Incidents<'a>, String> {
        machines.order("ready").await?;
        let noisy = root.add_user("noisy", &["data/", NOISE, STOCK]).await;
        let filled = fill(&mut root.client(0).await, "data/", DATA_KEYS, 0).await;
        filled.map_err(|error| format!("the neighbour has no data: {error}"))?;
        let neighbours = table::read().map_err(|error| error.to_string())?;
        let (root, full_since) = (root.clone(), Duration::ZERO);
        Ok(Incidents { root, noisy, neighbours, machines, log, journal, full_since })
    }

    pub fn into_machines(self) -> Workers {
        self.machines
    }

    /// The part before the fault.
    pub async fn begin(&mut self, incident: Incident) -> Begun {
        let mut flood = None;
        match incident {
            Incident::Flood(name, member) => match self.start_flood(name, member).await {
                Ok(started) => flood = Some(started),
                Err(error) => self.record(incident, Err(error)),
            },
            Incident::FullStore => {
                self.full_since = now();
                self.record(incident, self.fill_store().await);
            }
            _ => {}
        }
        Begun(incident, flood)
    }

    /// The part beside the fault.
    pub async fn proceed(&mut self, Begun(incident, flood): Begun, delay: Duration) {
        if let Some(flood) = flood {
            return self.record(incident, Ok(run_for(flood, FLOOD_DURATION).await));
        }
        sleep(delay).await;
        let evidence = match incident {
            Incident::Shutdown(target) => self.order("shutdown", target).await,
            Incident::Kill(target) => self.order("kill", target).await,
            Incident::Pause(target) => self.order("pause", target).await,
            Incident::Revoke(target) => self.revoke(target).await,
            Incident::None | Incident::Flood(..) | Incident::FullStore => return,
        };
        self.record(incident, evidence);
    }

    /// The part after the fault.
    pub async fn end(&mut self, incident: Incident) {
        let (ended, failure) = match incident {
            // By default, history stays until the store is full. One flood can write more of it than all other work of a
            // run, and the rule `growth` would take that data for a leak.
            Incident::Flood(..) => (self.remove(NOISE).await, "the data of a flood stay"),
            Incident::FullStore => {
                let ended = self.make_room().await;
                self.journal.add(Entry::FullStore(Period::since(self.full_since)));
                (ended, "the store stays full")
            }
            _ => return,
        };
        if let Err(error) = ended {
            self.log.record(EventKind::Broken { what: format!("{failure}: {error}") });
        }
    }

    /// Plays the rounds of [`floods`] at `member`.
    pub async fn flood_in_rounds(&self, member: usize) {
        for round in 0..floods::ROUNDS {
            match self.flood_round(member, round).await {
                Ok(evidence) => self.log.record(EventKind::Flooded { evidence }),
                Err(error) => {
                    let what = format!("round {round} of the floods has failed: {error}");
                    return self.log.record(EventKind::Broken { what });
                }
            }
        }
    }

    async fn flood_round(&self, member: usize, round: usize) -> Outcome<Vec<String>> {
        let mut evidence = vec![floods::pass_sessions(self.noisy.address(member), round).await?];
        for name in floods::NEIGHBOURS {
            let flood = self.start_flood(name, member).await?;
            evidence.push(format!("{name}: {}", run_for(flood, floods::TURN).await));
        }
        self.remove(NOISE).await?;
        Ok(evidence)
    }

    fn record(&self, incident: Incident, evidence: Outcome<String>) {
        self.log.record(match evidence {
            Ok(evidence) => {
                EventKind::Incident { description: format!("{incident:?}: {evidence}") }
            }
            Err(error) => EventKind::Unconfirmed { reason: format!("{incident:?}: {error}") },
        });
    }

    async fn order(&mut self, what: &str, target: Target) -> Outcome<String> {
        Ok(self.machines.order(&format!("{what} {}", target.name())).await?)
    }

    /// Returns once the flood has had an effect, because the fault may then stop its member.
    async fn start_flood(&self, name: &str, member: usize) -> Outcome<Flood> {
        let neighbour = self.neighbours.iter().find(|it| it.name == name).ok_or("it is unknown")?;
        let address = self.noisy.address(member);
        let (user, password) = address.login().ok_or("the neighbour has no login")?;
        // A flood never logs in again, and an earlier token may have expired at the leader, which checks sessions.
        let log_in = async |_| Ok(address.for_user(user, password).token().await?);
        let token = self.at_any_member(log_in).await?.ok_or("the neighbour has no token")?;
        let flood = Flood::start(neighbour, address, token)?;
        let deadline = Instant::now() + PATIENCE;
        while flood.tally().effects.load(Relaxed) == 0 {
            if Instant::now() > deadline {
                return Err(format!("it has no effect: {:?}", flood.tally().mistake.get()).into());
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(flood)
    }

    async fn fill_store(&self) -> Outcome<String> {
        let stored = try_join_all((0..STOCK_WRITERS).map(|it| self.put_until_refused(it))).await?;
        let stored_bytes = stored.iter().sum::<usize>() * STOCK_VALUE_BYTES;
        Ok(format!("{} MiB raised the alarm", stored_bytes >> 20))
    }

    /// Returns the number of values that were stored.
    async fn put_until_refused(&self, writer: usize) -> Outcome<usize> {
        let mut client = self.noisy.client(0).await;
        let (mut stored, mut stored_at) = (0, Instant::now());
        loop {
            let key = format!("{STOCK}{writer}/{stored}");
            match timeout(PATIENCE, client.put(key, vec![b'v'; STOCK_VALUE_BYTES], None)).await? {
                Ok(_) => (stored, stored_at) = (stored + 1, Instant::now()),
                Err(error) if error.to_string().contains(NO_SPACE) && self.has_alarm(0).await? => {
                    return Ok(stored);
                }
                Err(error) if stored_at.elapsed() > PATIENCE => return Err(error.into()),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Deletes the keys with `prefix`, and compacts the history.
    async fn remove(&self, prefix: &str) -> Outcome<()> {
        self.at_any_member(async |member| {
            let mut client = self.root.client(member).await;
            client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await?;
            let read = client.get(prefix, None).await?;
            match client.compact(read.header().ok_or("no header")?.revision(), None).await {
                // The cluster compacts a full store by itself too.
                Err(error) if !error.to_string().contains("has been compacted") => {
                    Err(error.into())
                }
                _ => Ok(()),
            }
        })
        .await
    }

    /// Follows "Full store" in `docs/recovery.md`.
    async fn make_room(&self) -> Outcome<()> {
        self.remove(STOCK).await?;
        self.at_any_member(async |_| {
            for member in 0..self.root.size() {
                if self.has_alarm(member).await? {
                    return Err(format!("member {member} still has the alarm").into());
                }
            }
            Ok(())
        })
        .await
    }

    async fn has_alarm(&self, member: usize) -> Outcome<bool> {
        let list = async |_| {
            let mut client = self.root.client(member).await;
            Ok(client.alarm(AlarmAction::Get, AlarmType::None, None).await?)
        };
        let listed = self.at_any_member(list).await?;
        Ok(listed.alarms().iter().any(|it| it.alarm() == AlarmType::Nospace))
    }

    async fn revoke(&self, target: Target) -> Outcome<String> {
        let find_holder = async |member| {
            let (link, request) = (self.root.address(member).link(), target.name().into());
            let path = "/holdfast.v1.Locks/Get";
            let got =
                raw::unary::<_, GetResponse>(&link, path, GetRequest { name: request }).await?;
            Ok(got.into_inner().lock.and_then(|lock| lock.holder).ok_or("the lock is free")?)
        };
        let holder = self.at_any_member(find_holder).await?;
        let began = now();
        let revoke = async |member| {
            match self.root.client(member).await.lease_revoke(holder.lease).await {
                // An earlier attempt has arrived, or the holder has just left.
                Err(error) if error.to_string().contains("lease not found") => Ok("had ended"),
                revoked => Ok(revoked.map(|_| "was revoked")?),
            }
        };
        let outcome = self.at_any_member(revoke).await;
        let is_machine = holder.owner.starts_with(&format!("{}/", target.team()));
        let caller = if is_machine { holder.owner } else { super::etcd::caller(target.team()) };
        let (what, name, period) = (Blow::Revoke, Some(target.name()), Period::since(began));
        self.journal.add(Entry::Hit(Hit { what, caller: caller.clone(), name, period }));
        Ok(format!("the lease of {caller} with the token {} {}", holder.token, outcome?))
    }

    /// Repeats `attempt` at each member in turn until it succeeds.
    async fn at_any_member<T>(&self, attempt: impl AsyncFn(usize) -> Outcome<T>) -> Outcome<T> {
        let deadline = Instant::now() + PATIENCE;
        let mut member = 0;
        loop {
            let outcome = timeout(CALL_TIMEOUT, attempt(member)).await;
            let outcome = outcome.unwrap_or_else(|late| Err(late.into()));
            if outcome.is_ok() || Instant::now() > deadline {
                return outcome;
            }
            member = (member + 1) % self.root.size();
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Returns the evidence of its work.
async fn run_for(flood: Flood, duration: Duration) -> String {
    sleep(duration).await;
    let tally = flood.tally();
    let [calls, effects] = [&tally.calls, &tally.effects].map(|it| it.load(Relaxed));
    format!("{calls} calls had {effects} effects")
}
