//! Not a recipe: the timed client of the benchmarks, whose protocol is in `benches/report/sides.py`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use holdfast_client::{Client, Config, Request};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{Instant, sleep};

const SHARDS: u32 = 256;
const POLL: Duration = Duration::from_micros(500);

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let mut config = Config::from_env()?;
    if let Ok(label) = std::env::var("LABEL") {
        config = config.on_lock(move |event| event.label.clone_from(&label));
    }
    let hf = config.connect().await?;
    if std::env::args().len() > 1 {
        cycle(hf.lock(own("single"))).await?;
        hf.close().await?;
        return Ok(());
    }
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let [work, callers, size, seconds] = Vec::from_iter(line.split(' '))[..] else {
            return Err("a line is WORK CALLERS SIZE SECONDS".into());
        };
        let round = Round {
            callers: callers.parse()?,
            length: Duration::try_from_secs_f64(seconds.parse()?)?,
        };
        measure(&hf, work, size.parse()?, round).await?;
    }
    Ok(())
}

struct Round {
    callers: u32,
    length: Duration,
}

impl Round {
    /// Runs `step` at least once for each caller, and prints the response.
    async fn repeat(&self, step: impl AsyncFn(u32) -> Outcome<()>) -> Outcome<()> {
        let began = Instant::now();
        let repeat = async |caller| {
            let mut count = 0_u64;
            while count == 0 || began.elapsed() < self.length {
                step(caller).await?;
                count += 1;
            }
            Outcome::Ok(count)
        };
        let count: u64 = try_join_all((0..self.callers).map(repeat)).await?.iter().sum();
        println!("{count} {}", began.elapsed().as_secs_f64());
        Ok(())
    }
}

/// Each round prepares its work again, so only works with a cheap preparation belong here.
async fn measure(hf: &Client, work: &str, size: u32, round: Round) -> Outcome<()> {
    let name = |caller: u32| own(&format!("n{}", caller % size));
    let (key, value, config) = (own("key"), "x".repeat(size as usize), format!("w/config-{size}/"));
    match work {
        "lock" => round.repeat(async |caller| cycle(hf.lock(name(caller))).await).await,
        "semaphore" => round.repeat(async |_| cycle(hf.semaphore(&key, size)).await).await,
        "read-write" => {
            let lock = |caller: u32| {
                if caller.is_multiple_of(size) { hf.lock(&key) } else { hf.read(&key) }
            };
            round.repeat(async |caller| cycle(lock(caller)).await).await
        }
        "elect" => {
            let election = |caller| hf.election(name(caller)).value("address");
            round.repeat(async |caller| Ok(election(caller).lead(async |_| ()).await?)).await
        }
        "once" => {
            let step = async |caller| {
                hf.once(name(caller), fresh()).run(async |_| Ok::<_, Infallible>(())).await??;
                Ok(())
            };
            round.repeat(step).await
        }
        "fenced" => {
            let held = hf.lock(own("fence")).acquire().await?;
            round.repeat(async |_| Ok(held.put(&key, &value).await.map(drop)?)).await
        }
        "put" => round.repeat(async |_| Ok(hf.put(&key, &value).await.map(drop)?)).await,
        "get" => {
            hf.put(&key, &value).await?;
            round
                .repeat(async |_| {
                    hf.get(&key).await?.map(drop).ok_or_else(|| "the value is missing".into())
                })
                .await
        }
        "view-load" => {
            let step = async |_| {
                assert!(
                    hf.view(&config).await?.snapshot().len() >= size as usize,
                    "keys are missing"
                );
                Ok(())
            };
            round.repeat(step).await
        }
        "view-change" => {
            let view = hf.view(&config).await?;
            let step = async |_| {
                let before = view.snapshot();
                hf.put(format!("{config}changing"), fresh()).await?;
                view.next(&before).await?;
                Ok(())
            };
            round.repeat(step).await
        }
        "shards" => shards(hf, size, round).await,
        _ => Err(format!("there is no work {work}").into()),
    }
}

/// A guest joins until it works on half of its even share, and leaves until the members have all shards again.
async fn shards(hf: &Client, members: u32, round: Round) -> Outcome<()> {
    // The work on a shard owns a clone of one of these.
    let (group, hosts, guest) = (own(&fresh()), Arc::new(()), Arc::new(()));
    let share = async |member: String, role: &Arc<()>| {
        let work = async |_, _| {
            let _owned = role.clone();
            std::future::pending::<()>().await;
        };
        hf.group(&group, member)?.shards(SHARDS, work).await
    };
    let reach = async |role: &Arc<()>, count: u32| {
        while Arc::strong_count(role) <= count as usize {
            sleep(POLL).await;
        }
    };
    let step = async |_| {
        tokio::select! {
            ended = share("guest".to_owned(), &guest) => ended?,
            () = reach(&guest, SHARDS / (members + 1) / 2) => {}
        }
        reach(&hosts, SHARDS).await;
        Ok(())
    };
    let visits = async {
        reach(&hosts, SHARDS).await;
        round.repeat(step).await
    };
    tokio::select! {
        ended = try_join_all((0..members).map(|it| share(format!("host-{it}"), &hosts))) => Ok(ended.map(drop)?),
        measured = visits => measured,
    }
}

async fn cycle(request: Request) -> Outcome<()> {
    Ok(request.run(async |_| ()).await?)
}

fn own(name: &str) -> String {
    format!("w/{}/{name}", std::process::id())
}

fn fresh() -> String {
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    format!("{}-{}", std::process::id(), SERIAL.fetch_add(1, Ordering::Relaxed))
}
