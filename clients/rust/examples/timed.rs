//! Not a recipe: the timed client of the benchmarks, whose protocol is in `benches/report/sides.py`.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use holdfast_client::{Client, Request};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::Instant;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let hf = Client::from_env().await?;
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
        _ => Err(format!("there is no work {work}").into()),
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
