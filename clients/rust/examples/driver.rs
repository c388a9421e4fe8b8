//! Not a recipe: the driver of the conformance suite, whose README in `tests/clients` has the protocol.
//!
//! Its deliberate defects need the feature `defects`.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use holdfast_client::{
    Client, Config, Error, Grant, Held, Kind, LockEvent, LockPhase, Request, Txn,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Notify, OwnedRwLockReadGuard, RwLock};

static CLIENT: OnceLock<Client> = OnceLock::new();
static JUMPED_MS: AtomicU64 = AtomicU64::new(0);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Command {
    id: String,
    r#do: String,
    ttl: Option<f64>,
    grace: Option<f64>,
    owner: String,
    watchdog: Option<f64>,
    wants: Vec<Want>,
    wait: Option<f64>,
    linger: bool,
    then: Option<String>,
    then_once: Option<String>,
    then_put: Option<String>,
    hex: bool,
    run: String,
    detail: Option<String>,
    attempts: Option<u32>,
    retention: Option<f64>,
    unlimited: bool,
    retry_pause: Option<f64>,
    fail: bool,
    fail_until: u32,
    panic: bool,
    own_client: bool,
    name: String,
    value: String,
    member: String,
    count: u32,
    hold: String,
    key: String,
    seconds: f64,
    drain: Option<f64>,
    timeout: Option<f64>,
    expected: String,
    expect: BTreeMap<String, Option<String>>,
    changes: BTreeMap<String, Option<String>>,
    quiet: bool,
    force: bool,
    abort: bool,
    blocks: bool,
    label: String,
    hook: Option<Hook>,
}

impl Command {
    fn value_bytes(&self) -> Vec<u8> {
        if !self.hex {
            return self.value.clone().into_bytes();
        }
        let byte = |at| u8::from_str_radix(&self.value[at..at + 2], 16).expect("it is hex");
        (0..self.value.len()).step_by(2).map(byte).collect()
    }

    fn shown(&self, value: &[u8]) -> String {
        if self.hex {
            value.iter().map(|byte| format!("{byte:02x}")).collect()
        } else {
            text(value)
        }
    }
}

#[derive(Deserialize)]
struct Want {
    name: String,
    kind: String,
    limit: Option<u32>,
    weight: Option<u32>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Hook {
    label: String,
    sleep: f64,
    fail: bool,
}

impl Hook {
    fn call(&self, event: &mut LockEvent) {
        if event.phase == LockPhase::Requested && event.label.is_empty() {
            event.label.clone_from(&self.label);
        }
        let kind = match event.kind {
            Kind::Lock => "lock",
            Kind::Election => "election",
            Kind::Once => "once",
            other => other.as_str_name(),
        };
        let obstacle = event.obstacle.as_ref().map(|busy| {
            let holder = busy.holder.clone().unwrap_or_default();
            json!({"name": text(&busy.name), "owner": holder.owner, "label": holder.label, "token": holder.token})
        });
        let fields = json!({
            "id": "hook", "event": "hook", "at": boot_time().as_secs_f64(),
            "phase": event.phase.as_str(), "kind": kind, "label": event.label,
            "names": Vec::from_iter(event.names.iter().map(|name| text(name))),
            "waited": event.waited.as_secs_f64(), "held": event.held.as_secs_f64(),
            "outcome": event.outcome.map(|it| it.as_str()), "token": event.token, "obstacle": obstacle,
        });
        println!("{fields}");
        std::thread::sleep(Duration::from_secs_f64(self.sleep));
        assert!(!self.fail, "the hook has failed");
    }
}

/// A command, and what later commands need of it.
#[derive(Default)]
struct Call {
    command: Command,
    release: Notify,
    cancel: Notify,
    grant: Mutex<Option<Grant>>,
    /// The id and the number that the work of `once` has received.
    attempt: Mutex<Option<(String, u32)>>,
    /// Each running work reads this, so that `done` can wait for work that lingers.
    works: Arc<RwLock<()>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    if std::env::var_os("HOLDFAST_CLIENT_DEFECT").is_some() && !cfg!(feature = "defects") {
        return Err("build the driver with --features holdfast-client/defects".into());
    }
    let mut calls = BTreeMap::<String, Arc<Call>>::new();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let command: Command = serde_json::from_str(&line)?;
        match command.r#do.as_str() {
            "release" if calls[&command.id].command.r#do == "shards" => {
                calls[&command.id].release.notify_waiters()
            }
            "release" => calls[&command.id].release.notify_one(),
            "cancel" => calls[&command.id].cancel.notify_one(),
            _ => {
                let grant =
                    calls.get(&command.hold).and_then(|it| it.grant.lock().unwrap().clone());
                let call = Arc::new(Call { command, ..Call::default() });
                calls.insert(call.command.id.clone(), call.clone());
                tokio::spawn(async move {
                    let done = tokio::select! {
                        done = perform(call.clone(), grant) => done.unwrap_or_else(failure),
                        () = call.cancel.notified() => json!({"error": "cancelled", "message": "on request"}),
                    };
                    drop(call.works.write().await);
                    call.print("done", done);
                });
            }
        }
    }
    Ok(())
}

async fn perform(call: Arc<Call>, grant: Option<Grant>) -> Result<Value, Error> {
    let (Command { name, key, .. }, value) = (&call.command, &call.command.value_bytes());
    let shown = |value: &[u8]| call.command.shown(value);
    let (command, seconds) = (&call.command, Duration::from_secs_f64);
    let hf = || CLIENT.get().expect("connect comes first");
    let is_fenced = grant.is_some();
    let grant = || grant.as_ref().expect("`hold` names a call that was granted");
    match command.r#do.as_str() {
        "connect" => {
            log::set_logger(Box::leak(Box::new(Log { blocks: command.blocks })))
                .expect("connect comes once");
            log::set_max_level(log::LevelFilter::Debug);
            CLIENT.set(connect(command)?).expect("connect comes once");
        }
        "acquire" => {
            let requests = command.wants.iter().map(|want| request(hf(), want));
            let mut request = requests.fold(hf().all([""; 0]), Request::and).label(&command.label);
            if !value.is_empty() {
                request = request.value(value);
            }
            if let Some(wait) = command.wait {
                request = request.wait(seconds(wait));
            }
            request.run(async |held| work(call.clone(), held, None).await).await??;
        }
        "once" => {
            let hf = if command.own_client { connect(command)? } else { hf().clone() };
            let ended = AssertUnwindSafe(once(&hf, call.clone())).catch_unwind().await;
            let recovered =
                json!({"error": "other", "message": "recovered: the work has panicked"});
            return ended.unwrap_or(Ok(recovered));
        }
        "lead" => {
            let (election, call) =
                (hf().election(name).value(value).label(&command.label), call.clone());
            election.lead(async move |held| work(call.clone(), held, None).await).await??;
        }
        "shards" => {
            let (group, call) =
                (hf().group(name, &command.member)?.label(&command.label), call.clone());
            let work = async move |shard, held| work(call.clone(), held, Some(shard)).await;
            group.shards(command.count, work).await??;
        }
        "group" => {
            let mut group = hf().group(name, &command.member)?;
            loop {
                let members: Vec<_> = group.members().await?.iter().map(|id| text(id)).collect();
                call.print("members", json!({"members": members}));
            }
        }
        "observe" => {
            let mut observer = hf().observe(name)?;
            loop {
                let (value, token) =
                    observer.next().await?.map(|it| (shown(&it.value), it.token)).unzip();
                call.print("leader", json!({"value": value, "token": token}));
            }
        }
        "valid" => return Ok(json!({"valid": grant().valid()})),
        "view" => return follow_view(hf(), &call).await,
        "delete_prefix" if command.force => return hf().force_delete_prefix(key).await.map(result),
        "delete_prefix" => return hf().delete_prefix(key).await.map(result),
        "watch" => {
            let (mut watch, mut pause) = (hf().watch(key)?, seconds(command.seconds));
            loop {
                let update = watch.next().await?;
                let mut fields = listing(watch.values(), command);
                let changes = update.changes.iter().filter(|_| !command.quiet);
                fields["changes"] =
                    changes.map(|(key, it)| (text(key), it.as_deref().map(shown))).collect();
                (fields["revision"], fields["stale"]) =
                    (update.revision.into(), update.is_stale.into());
                call.print("update", fields);
                tokio::time::sleep(std::mem::take(&mut pause)).await;
            }
        }
        "get" if is_fenced => {
            return Ok(json!({"value": grant().get(key).await?.map(|it| shown(&it))}));
        }
        "get" => return Ok(json!({"value": hf().get(key).await?.map(|it| shown(&it))})),
        "put" if is_fenced => _ = grant().put(key, value).await?,
        "put" => _ = hf().put(key, value).await?,
        "delete" if is_fenced => return grant().delete(key).await.map(result),
        "delete" => return hf().delete(key).await.map(result),
        "transact" if is_fenced => return grant().transact(txn(command)).await.map(result),
        "transact" => return hf().transact(txn(command)).await.map(result),
        "compare_and_swap" => {
            return hf().compare_and_swap(key, &command.expected, value).await.map(result);
        }
        "list" => return Ok(listing(&hf().list(key).await?, command)),
        "publish" => hf().publish(key, value).await?,
        "queue" => {
            let lock = hf().queue(name).await?;
            let [holders, waiters] = [lock.holders, lock.waiters]
                .map(|it| Vec::from_iter(it.into_iter().map(|it| it.owner)));
            return Ok(json!({"holders": holders, "waiters": waiters}));
        }
        "members" => {
            return Ok(result(Vec::from_iter(hf().members(name).await?.iter().map(|id| text(id)))));
        }
        "status" => return Ok(result(hf().is_connected())),
        "set_endpoints" => hf().set_endpoints(command.value.split(','))?,
        "set_login" => hf().set_login(name, &command.value)?,
        "wait_released" => grant().released().await?,
        "proclaim" => grant().proclaim(value).await?,
        "downgrade" => grant().downgrade().await?,
        "progress" => grant().progress(),
        "chdir" => std::env::set_current_dir(name).expect("the directory exists"),
        "jump" => _ = JUMPED_MS.fetch_add((command.seconds * 1e3) as u64, Ordering::SeqCst),
        "block" => std::thread::sleep(seconds(command.seconds)),
        "close" => match command.drain {
            None => _ = hf().close().await?,
            Some(drain) => _ = hf().close_after(seconds(drain)).await?,
        },
        other => panic!("unknown command {other:?}"),
    }
    Ok(json!({}))
}

fn connect(command: &Command) -> Result<Client, Error> {
    let seconds = Duration::from_secs_f64;
    let mut config = Config::from_env()?
        .owner(&command.owner)
        .timeout(seconds(command.timeout.unwrap_or(60.0)))
        .clock(|| boot_time() + Duration::from_millis(JUMPED_MS.load(Ordering::SeqCst)));
    if let Some(ttl) = command.ttl {
        config = config.ttl(seconds(ttl));
    }
    if let Some(grace) = command.grace {
        config = config.grace(seconds(grace));
    }
    if let Some(watchdog) = command.watchdog {
        config = config.watchdog(seconds(watchdog));
    }
    if let Some(hook) = command.hook.clone() {
        config = config.on_lock(move |event| hook.call(event));
    }
    config.build()
}

async fn once(hf: &Client, call: Arc<Call>) -> Result<Value, Error> {
    let command = &call.command;
    let mut once = hf.once(&command.name, &command.run).label(&command.label);
    if let Some(attempts) = command.attempts {
        once = once.attempts(attempts);
    }
    if let Some(wait) = command.wait {
        once = once.wait(Duration::from_secs_f64(wait));
    }
    if let Some(retention) = command.retention {
        once = once.retention(Duration::from_secs_f64(retention));
    }
    if command.unlimited {
        once = once.unlimited_attempts();
    }
    let pause = command.retry_pause.map(Duration::from_secs_f64);
    let attempt = async move |attempt: holdfast_client::Attempt| {
        *call.attempt.lock().unwrap() = Some((attempt.id().to_owned(), attempt.number()));
        if let Some(detail) = &call.command.detail {
            attempt.set_detail(detail);
        }
        work(call.clone(), attempt.held(), None).await.map_err(|error| error.to_string())?;
        assert!(!call.command.panic, "the work has panicked");
        let fails = call.command.fail || attempt.number() < call.command.fail_until;
        if fails { Err("the work has failed".to_owned()) } else { Ok(()) }
    };
    let result = match pause {
        Some(pause) => once.retry_pause(pause).run(attempt).await?,
        None => once.run(attempt).await?,
    };
    Ok(match result {
        Ok(done) => json!({"ran": done.ran(), "attempt": done.attempt}),
        Err(message) => json!({"error": "other", "message": message}),
    })
}

async fn follow_view(hf: &Client, call: &Call) -> Result<Value, Error> {
    let command = &call.command;
    let view = match command.wait {
        Some(wait) => hf.view_within(&command.key, Duration::from_secs_f64(wait)).await?,
        None => hf.view(&command.key).await?,
    };
    let (mut snapshot, began) = (view.snapshot(), boot_time());
    let address =
        |it: &holdfast_client::Snapshot| it.iter().next().map(|(key, _)| key.as_ptr().addr());
    let first = address(&snapshot);
    let copies = (0..command.count).filter(|_| address(&view.snapshot()) != first).count();
    call.print("loaded", json!({"copies": copies, "seconds": (boot_time() - began).as_secs_f64()}));
    loop {
        if command.seconds > 0.0 {
            tokio::time::sleep(Duration::from_secs_f64(command.seconds)).await;
        }
        let shown = snapshot.iter().take_while(|_| !command.quiet);
        let values = Value::from_iter(shown.map(|(key, value)| (text(key), command.shown(value))));
        let (count, revision, stale) = (snapshot.len(), snapshot.revision(), snapshot.is_stale());
        call.print(
            "update",
            json!({"count": count, "values": values, "revision": revision, "stale": stale}),
        );
        snapshot = view.next(&snapshot).await?;
    }
}

fn result(value: impl Into<Value>) -> Value {
    json!({"result": value.into()})
}

fn listing(values: &BTreeMap<Vec<u8>, Vec<u8>>, command: &Command) -> Value {
    let shown = values
        .iter()
        .take_while(|_| !command.quiet)
        .map(|(key, value)| (text(key), command.shown(value)));
    json!({"count": values.len(), "values": Value::from_iter(shown)})
}

fn txn(command: &Command) -> Txn {
    let txn = command.expect.iter().fold(Txn::default(), |txn, (key, value)| match value {
        Some(value) => txn.expect(key, value),
        None => txn.expect_absent(key),
    });
    command.changes.iter().fold(txn, |txn, (key, value)| match value {
        Some(value) => txn.put(key, value),
        None => txn.delete(key),
    })
}

struct Log {
    blocks: bool,
}

impl log::Log for Log {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some(event) = record.target().strip_prefix("holdfast_client::") {
            let (text, at) = (record.args().to_string(), boot_time().as_secs_f64());
            println!("{}", json!({"id": "log", "event": event, "text": text, "at": at}));
            if self.blocks {
                std::thread::sleep(Duration::MAX);
            }
        }
    }

    fn flush(&self) {}
}

fn request(hf: &Client, want: &Want) -> Request {
    match want.kind.as_str() {
        "lock" => hf.lock(&want.name),
        "read" => hf.read(&want.name),
        _ => hf.semaphore(&want.name, want.limit.unwrap_or(1)).weight(want.weight.unwrap_or(1)),
    }
}

/// Work that lingers runs in a task of its own, which the library cannot drop.
async fn work(call: Arc<Call>, held: Held, shard: Option<u32>) -> Result<(), Error> {
    *call.grant.lock().unwrap() = Some(held.grant());
    if call.command.abort {
        let call = call.clone();
        held.on_lost(move |_| {
            call.print("aborted", json!({}));
            std::thread::sleep(Duration::MAX);
        });
    }
    let places = held.places().into_iter();
    let places =
        places.map(|it| json!({"name": text(&it.name), "slot": it.slot, "floor": it.floor}));
    let places: Vec<_> = places.collect();
    let mut granted = json!({"token": held.token(), "places": places, "shard": shard});
    if let Some((run, attempt)) = call.attempt.lock().unwrap().take() {
        granted["run"] = json!(run);
        granted["attempt"] = json!(attempt);
    }
    call.print("granted", granted);
    let lingers = call.command.linger;
    let _counted = call.works.clone().read_owned().await;
    let work = Work { call, held, shard, is_running: true, _counted }.run();
    if lingers { tokio::spawn(work).await.expect("the work does not panic") } else { work.await }
}

struct Work {
    call: Arc<Call>,
    held: Held,
    shard: Option<u32>,
    is_running: bool,
    _counted: OwnedRwLockReadGuard<()>,
}

impl Work {
    async fn run(mut self) -> Result<(), Error> {
        loop {
            tokio::select! {
                biased;
                _ = self.held.lost(), if self.is_running => self.cancel(),
                asked = self.held.asked() => {
                    self.call.print("asked", json!({"by": asked.by, "reason": asked.reason}));
                }
                () = self.call.release.notified() => break,
            }
        }
        let hf = || CLIENT.get().expect("connect comes first");
        let nested = match &self.call.command {
            Command { then: Some(name), .. } => hf().lock(name).run(async |_| ()).await,
            Command { then_once: Some(name), .. } => {
                let once = hf().once(name, "1").retry_pause(Duration::from_secs(600));
                // The scenarios accept `closed` in place of the work's own error.
                let ended = once.run(async |_| Err::<(), _>("the nested work has failed")).await;
                ended.and(Err(Error::Closed))
            }
            Command { then_put: Some(key), .. } => self.held.put(key, "v").await.map(drop),
            _ => Ok(()),
        };
        self.is_running = false;
        nested
    }

    fn cancel(&mut self) {
        if std::mem::take(&mut self.is_running) {
            self.call.print("cancelled", json!({"shard": self.shard}));
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.cancel();
        self.call.print("stopped", json!({"shard": self.shard}));
    }
}

impl Call {
    fn print(&self, event: &str, mut fields: Value) {
        fields["event"] = event.into();
        fields["id"] = self.command.id.as_str().into();
        fields["at"] = boot_time().as_secs_f64().into();
        println!("{fields}");
    }
}

fn failure(error: Error) -> Value {
    let kind = match error {
        Error::Busy(_) => "busy",
        Error::Lost(_) => "lost",
        Error::Stale => "stale",
        Error::Denied(_) => "denied",
        Error::Unauthenticated(_) => "unauthenticated",
        Error::Invalid(_) => "invalid",
        _ if error.is_outcome_unknown() => "unknown",
        Error::StillHeld => "held",
        Error::Unavailable(_) => "unavailable",
        Error::Closed => "closed",
        Error::Exhausted(_) => "exhausted",
        Error::Unrecorded(_) => "unrecorded",
        _ => "other",
    };
    let mut fields = json!({"error": kind, "message": error.to_string()});
    if let Error::Busy(busy) = error {
        fields["holder_label"] = busy.holder.map(|holder| holder.label).into();
    }
    fields
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn boot_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let now = rustix::time::clock_gettime(clock);
    now.try_into().expect("the time since boot is not negative")
}
