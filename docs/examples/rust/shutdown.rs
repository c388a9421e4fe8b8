//! Lets a running job finish after SIGTERM: see docs/guide/rust.md.
//!
//! Add your own `next_job`, which returns the id of the next job, and `work`, which runs it.

use holdfast_client::{Client, Error};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let hf = Client::from_env().await?;
    tokio::spawn(bill(hf.clone()));
    terminate.recv().await;
    hf.close().await?;
    Ok(())
}

async fn bill(hf: Client) {
    loop {
        let job = hf.once("billing/invoices", next_job().await);
        match job.run(async |attempt| work(attempt.id()).await).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => eprintln!("the job has failed: {error}"),
            Err(Error::Closed) => return,
            Err(error) => eprintln!("the job is not done: {error}"),
        }
    }
}
