//! Follows a setting with the argument `react`. Otherwise it publishes an address, and follows all instances.
//!
//! `docs/guide/configuration.md` explains views and published keys.

use holdfast_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let hf = Client::from_env().await?;
    if std::env::args().any(|it| it == "react") { react(&hf).await } else { discover(&hf).await }
}

async fn react(hf: &Client) -> Result<(), Error> {
    let config = hf.view("config/").await?;
    // A request handler would only call this, which needs no network call.
    let mut state = config.snapshot();
    loop {
        let color = state.get("config/color").map(String::from_utf8_lossy);
        println!("color: {color:?}, stale: {}", state.is_stale());
        state = config.next(&state).await?;
    }
}

async fn discover(hf: &Client) -> Result<(), Error> {
    hf.publish("services/api/host-3", "10.0.0.9:8080").await?;
    let api = hf.view("services/api/").await?;
    let mut state = api.snapshot();
    loop {
        let addresses = state.iter().map(|(_, address)| String::from_utf8_lossy(address));
        println!("{:?}", Vec::from_iter(addresses));
        state = api.next(&state).await?;
    }
}
