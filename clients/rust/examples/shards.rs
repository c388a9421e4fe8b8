//! Divides eight shards among the processes that run this.

use std::time::Duration;

use holdfast_client::{Client, Error};
use tokio::time::{sleep, timeout};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hf = Client::from_env().await?;
    let group = hf.group("indexers", format!("process {}", std::process::id()))?;
    let indexing = group.shards(8, async |shard, held| {
        loop {
            println!("indexing shard {shard} with token {}", held.token());
            sleep(Duration::from_secs(1)).await; // A move of the shard drops the work here.
        }
    });
    // A service would continue for ever.
    timeout(Duration::from_secs(3), indexing).await.unwrap_or(Ok(()))
}
