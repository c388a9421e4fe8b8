//! Callers of `once` on the real client library, which are often stopped around the start of their attempt.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use holdfast_client::{Attempt, Error};
use holdfast_rules::runs::{Job, State, Withdrawal, Work};
use rand::RngExt;
use tokio::time::sleep;

use super::{PAUSE, THIN_PREFIX};
use crate::client::{Client, now};
use crate::workloads::login::{PASSWORD, USER};
use crate::workloads::session::config;

const ATTEMPTS: u32 = 3;
/// An undisturbed call takes about half of this to begin its work.
const LATEST_STOP: Duration = Duration::from_millis(150);

/// Calls the ids of one job in turn, each time with a new session.
pub async fn library_caller(mut client: Client, members: usize) {
    let (name, record) = (format!("{THIN_PREFIX}library"), client.record.clone());
    let job = Job { name: name.clone(), attempts: ATTEMPTS, retention: None };
    record.thin.borrow_mut().runs.jobs.push(job);
    let mut id = 0;
    while !client.is_stopping() {
        let owner = client.unique_owner();
        let mut config = config(client.rng.random_range(0..members), members).owner(&owner);
        if record.has_logins.get() {
            config = config.login(USER, PASSWORD);
        }
        let Ok(library) = config.connect().await else { continue };
        let (began, has_begun) = (now(), Cell::new(false));
        let result = if client.rng.random_ratio(1, 3) { State::Succeeded } else { State::Failed };
        let work = async |attempt: Attempt| {
            has_begun.set(true);
            record.thin.borrow_mut().runs.works.push(Work {
                key: format!("{name}.once/{}", attempt.id()),
                token: attempt.token(),
                attempt: attempt.number(),
                ended: now(),
                offered: Some(result),
                is_confirmed: false,
            });
            if result == State::Failed { Err("it has failed") } else { Ok(()) }
        };
        let (stop_after, closes) = (LATEST_STOP.mul_f64(client.rng.random()), client.rng.random());
        {
            let mut call = pin!(library.once(&name, id.to_string()).attempts(ATTEMPTS).run(work));
            tokio::select! {
                biased;
                () = sleep(stop_after) => if closes {
                    _ = tokio::join!(biased; library.close(), call);
                },
                ended = &mut call => {
                    id += usize::from(matches!(ended, Ok(Ok(_)) | Err(Error::Exhausted(_))));
                }
            }
        }
        let is_closed = library.close().await.is_ok();
        let is_calm = record.faults.borrow().iter().all(|(_, healed)| *healed < began);
        if is_closed && is_calm && !has_begun.get() && !client.is_stopping() {
            record.thin.borrow_mut().runs.withdrawals.push(Withdrawal { owner, at: now() });
        }
        client.pause(PAUSE).await;
    }
}
