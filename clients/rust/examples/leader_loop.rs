//! Schedules while this process leads, and campaigns again after a loss.

use std::time::Duration;

use holdfast_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hf = Client::from_env().await?;
    let election = hf.election("scheduler").value(format!("process {}", std::process::id()));
    election
        .lead(async |term| {
            // A service would continue for ever. The end of the term drops this work.
            for tick in 1..=3 {
                println!("tick {tick} with token {}", term.token());
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
        .await
}
