//! The benchmark `session-lock`: the locks of `lock`, taken with Holdfast's own client.
//!
//! A task asks again without waiting for its release. Its next grant shows that the release was committed.

use futures::stream::{self, StreamExt, TryStreamExt};
use holdfast_client::Client as Session;
use tokio::runtime::Handle;

use super::cases::Bench;
use super::channels::{CALLS_IN_FLIGHT, Channels};
use super::load::Measurement;
use super::queues::{Turn, contend, name};
use super::{BenchError, Options};

/// Opens a session for each connection. They begin at the endpoints in turn.
async fn open(options: &Options, channels: &Channels) -> Result<Vec<Session>, BenchError> {
    let mut urls = channels.endpoints.clone();
    let mut configs = Vec::new();
    for _ in 0..urls.len() {
        let endpoints = options.cluster.open_only(&urls)?;
        let mut config = endpoints.session_config().owner("bench").ttl(options.ttl);
        // Each member gets the same share in every run.
        config = config.listed_order(true);
        if let Some(login) = &endpoints.login {
            // Each session logs in by itself, as a process would.
            config = config.login(&login.user, login.password());
        }
        // One session is set up as in an application. More share the generator's threads.
        configs.push(if channels.wanted > 1 { config.runtime(Handle::current()) } else { config });
        urls.rotate_left(1);
    }
    let opened =
        stream::iter(configs.into_iter().cycle().take(channels.wanted)).map(|it| it.connect());
    Ok(opened.buffered(CALLS_IN_FLIGHT).try_collect().await?)
}

pub async fn lock(
    bench @ Bench { options, channels, .. }: &Bench,
) -> Result<Measurement, BenchError> {
    let sessions = open(options, channels).await?;
    let session = |number: usize| sessions[number % sessions.len()].clone();
    let turn = |number| Turn::Session(session(number), name(options, "lock", number));
    let mut measurement = contend(bench, turn).await?;
    let mut closed = stream::iter(&sessions).map(Session::close).buffer_unordered(CALLS_IN_FLIGHT);
    while let Some(result) = closed.next().await {
        if let Err(error) = result {
            measurement.tally.errors.add_kind(format!("closing a session: {error}"), 1);
        }
    }
    Ok(measurement)
}
