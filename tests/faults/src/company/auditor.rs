//! Reads the cluster's account of a run: the history of each lock, and the records of the jobs.
//!
//! A lock keeps only its last 100 holders, so the history is read throughout the run. Each time, the auditor also plays a
//! holder that has overslept: it writes with the token of a hold that has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd_client::GetOptions;
use holdfast_e2e::addresses::{Addresses, Link};
use holdfast_e2e::pb::etcdserverpb::{PutRequest, PutResponse};
use holdfast_e2e::pb::holdfast::v1::past_place::End;
use holdfast_e2e::pb::holdfast::v1::{HistoryRequest, HistoryResponse, PastPlace};
use holdfast_e2e::raw;
use holdfast_e2e::timestamp::now;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::entries::{Entry, Kind, Period, Row, Run, Write};
use super::{Journal, TEAMS};
use crate::overload::Outcome;
use crate::record::Line;

/// No lock has 100 holders within several of these.
const INTERVAL: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The lease of a killed holder ends within this time.
const LAST_ROW_TIMEOUT: Duration = Duration::from_secs(70);

pub(super) struct Auditor {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Audit>,
}

struct Audit {
    root: Addresses,
    member: usize,
    /// By name and token. A client's report of a loss changes its row, so the latest reading counts.
    rows: BTreeMap<(String, i64), Row>,
    journal: Journal,
}

impl Auditor {
    pub fn start(root: &Addresses, journal: &Journal) -> Auditor {
        let (root, journal) = (root.clone(), journal.clone());
        let mut audit = Audit { root, member: 0, rows: BTreeMap::new(), journal };
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            loop {
                // During a fault, the next member may answer.
                let pause = audit.read_histories().await.map_or(RETRY_PAUSE, |()| INTERVAL);
                if timeout(pause, &mut stopped).await.is_ok() {
                    return audit;
                }
            }
        });
        Auditor { stop, task }
    }

    /// Waits for the row of each work in `lines`, and adds all rows and records to the journal. A row that does not
    /// appear is left to the rules.
    ///
    /// # Errors
    ///
    /// If no member gives its account.
    pub async fn finish(self, lines: &[Line]) -> Result<(), String> {
        drop(self.stop);
        let mut audit = self.task.await.map_err(|error| error.to_string())?;
        let holds = Vec::from_iter(lines.iter().filter_map(|line| match line {
            Line::Company(Entry::Call(call)) => {
                Some((call.name.clone(), call.work.as_ref()?.token))
            }
            _ => None,
        }));
        let deadline = Instant::now() + LAST_ROW_TIMEOUT;
        let runs = loop {
            let runs = audit.read_account().await;
            let is_complete = holds.iter().all(|hold| audit.rows.contains_key(hold));
            if runs.is_ok() && is_complete || Instant::now() > deadline {
                break runs.map_err(|error| format!("the cluster gives no account: {error}"))?;
            }
            sleep(INTERVAL).await;
        };
        runs.into_iter().for_each(|run| audit.journal.add(Entry::Run(run)));
        audit.rows.into_values().for_each(|row| audit.journal.add(Entry::Row(row)));
        Ok(())
    }
}

impl Audit {
    async fn read_account(&mut self) -> Outcome<Vec<Run>> {
        self.read_histories().await?;
        let mut client = self.root.client(self.member).await;
        let mut runs = Vec::new();
        for name in TEAMS.map(|team| format!("{team}/job")) {
            let prefix = format!("{name}.once/");
            let read = client.get(&*prefix, Some(GetOptions::new().with_prefix()));
            for pair in timeout(INTERVAL, read).await??.kvs() {
                let id = pair.key_str()?[prefix.len()..].to_owned();
                let record = serde_json::from_slice(pair.value())?;
                runs.push(Run { name: name.clone(), id, record });
            }
        }
        Ok(runs)
    }

    /// Reads all histories at the next member.
    async fn read_histories(&mut self) -> Outcome<()> {
        self.member = (self.member + 1) % self.root.size();
        let link = self.root.address(self.member).link();
        for name in names() {
            let request = HistoryRequest { name: name.clone().into(), limit: 0 };
            let path = "/holdfast.v1.Inspector/History";
            let read = raw::unary::<_, HistoryResponse>(&link, path, request);
            let mut places = timeout(CALL_TIMEOUT, read).await??.into_inner().places;
            places.retain(|place| place.granted);
            for place in &places {
                self.rows.insert((name.clone(), place.token), row(&name, place));
            }
            // The newest hold may have no successor yet.
            if let Some(place) = places.get(1) {
                self.write_late(&link, name, place.token).await?;
            }
        }
        Ok(())
    }

    async fn write_late(&self, link: &Link, name: String, token: i64) -> Outcome<()> {
        let (key, value) = (format!("{name}.data").into(), token.to_string().into());
        let mut request = tonic::Request::new(PutRequest { key, value, ..PutRequest::default() });
        request.metadata_mut().insert("holdfast-fence", format!("{name}={token}").parse()?);
        let began = now();
        let put = raw::unary_with::<_, PutResponse>(link, "/etcdserverpb.KV/Put", request);
        let refusal = timeout(CALL_TIMEOUT, put).await?.err().map(|it| it.message().to_owned());
        self.journal.add(Entry::Write(Write {
            name,
            token,
            period: Period::since(began),
            refusal,
        }));
        Ok(())
    }
}

/// All locks of the teams.
fn names() -> Vec<String> {
    let machines = Kind::ALL.into_iter().filter(|kind| *kind != Kind::Etcd);
    let mut locks = Vec::from_iter(machines.map(|kind| format!("own-{kind:?}").to_lowercase()));
    locks.extend(["leader", "ledger", "job"].map(str::to_owned));
    TEAMS.iter().flat_map(|team| locks.iter().map(move |lock| format!("{team}/{lock}"))).collect()
}

/// Reads a place as "Why did it lose its lock?" in `docs/operate/on-call.md` does.
fn row(name: &str, place: &PastPlace) -> Row {
    let is_loss = match place.end() {
        End::Released | End::Abandoned | End::Unknown => false,
        End::Revoked => !place.by_user.is_empty() && place.by_user != place.user,
        End::Expired | End::Forced | End::ReleasedByOther | End::Deleted | End::Detached => true,
    };
    let how = format!("{:?} {} {}", place.end(), place.reason, place.by_user).trim().to_owned();
    Row { name: name.to_owned(), token: place.token, is_loss, how }
}
