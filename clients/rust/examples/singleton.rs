//! Runs a job unless another process is running it.

use std::time::Duration;

use holdfast_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hf = Client::from_env().await?;
    let report = hf.lock("nightly-report").wait(Duration::ZERO).run(async |held| {
        println!("writing the report with token {}", held.token());
        tokio::time::sleep(Duration::from_secs(1)).await; // A loss drops the work here.
        held.put("reports/latest", "done").await // Refused if the lock is lost.
    });
    match report.await {
        Err(Error::Busy(busy)) => println!("skipped: {busy}"),
        written => println!("written at revision {}", written??),
    }
    Ok(())
}
