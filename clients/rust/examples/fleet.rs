//! Not a recipe: a generator of the fleet benchmark, whose protocol is in `benches/report/crowd.py`.

use std::time::Duration;

use holdfast_client::{Client, Config};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::runtime::Handle;
use tokio::time::{Instant, Interval, interval_at, sleep};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// A supervisor would wait about so long before it starts a failed process again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let [_, ttl, interval] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: fleet TTL INTERVAL".into());
    };
    let (ttl, interval) = (seconds(ttl)?, seconds(interval)?);
    tokio::spawn(report_lateness());
    println!("ready");
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let [name, delay, endpoints] = Vec::from_iter(line.split(' '))[..] else {
            return Err("a line is NAME DELAY ENDPOINTS".into());
        };
        let mut config = Config::from_env()?.endpoints(endpoints.split(','));
        if !ttl.is_zero() {
            config = config.ttl(ttl);
        }
        let hf = config.runtime(Handle::current()).build()?;
        if !interval.is_zero() {
            let due = interval_at(Instant::now() + seconds(delay)?, interval);
            tokio::spawn(take_further_locks(hf.clone(), format!("{name}-further"), due));
        }
        tokio::spawn(keep(hf, name.to_owned()));
    }
    Ok(())
}

async fn keep(hf: Client, name: String) {
    loop {
        match hf.lock(&name).acquire().await {
            Ok(held) => {
                println!("held");
                let loss = held.lost().await;
                println!("lost {:?}", loss.to_string());
            }
            Err(error) => {
                println!("failed {:?}", error.to_string());
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn take_further_locks(hf: Client, name: String, mut due: Interval) {
    loop {
        let began = due.tick().await;
        match hf.lock(&name).wait(due.period()).acquire().await {
            Ok(_) => println!("further {}", began.elapsed().as_secs_f64()),
            Err(error) => println!("failed {:?}", error.to_string()),
        }
    }
}

async fn report_lateness() {
    loop {
        let due = Instant::now() + TICK;
        sleep(TICK).await;
        println!("late {}", due.elapsed().as_secs_f64());
    }
}

fn seconds(text: &str) -> Outcome<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}
