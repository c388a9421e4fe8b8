//! Not a recipe: an ordinary program for the fault tests, with no retry of its own.
//!
//! For each name on standard input, it increments the key `NAME.count` under that lock. It prints the new value, and the
//! milliseconds since 1970 before the request and after the grant, the read, the write and the release.

use std::error::Error;
use std::time::SystemTime;

use holdfast_client::Client;
use tokio::io::{AsyncBufReadExt, BufReader};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let hf = Client::from_env().await?;
    let now = || SystemTime::UNIX_EPOCH.elapsed().map(|it| it.as_millis());
    let mut names = BufReader::new(tokio::io::stdin()).lines();
    while let Some(name) = names.next_line().await? {
        let (key, asked) = (format!("{name}.count"), now()?);
        let held = hf.lock(&name).acquire().await?;
        let granted = now()?;
        let count: u64 = match held.get(&key).await? {
            Some(text) => String::from_utf8(text)?.parse()?,
            None => 0,
        };
        let read = now()?;
        held.put(&key, (count + 1).to_string()).await?;
        let written = now()?;
        held.release().await?;
        println!("{} {asked} {granted} {read} {written} {}", count + 1, now()?);
    }
    hf.close().await?;
    Ok(())
}
