//! Runs six exports, at most three at a time among all processes.

use std::time::Duration;

use holdfast_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hf = Client::from_env().await?;
    let exports = (0..6).map(|job| {
        hf.semaphore("exports", 3).run(async move |permit| {
            println!("export {job} runs in slot {}", permit.slot());
            tokio::time::sleep(Duration::from_millis(200)).await;
        })
    });
    futures::future::try_join_all(exports).await?;
    Ok(())
}
