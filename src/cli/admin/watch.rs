//! `watch`: prints each change once and in order, also across a change of member.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, stream};
use tonic::{Code, Status};

use super::json;
use super::keys::{Span, as_in_go};
use super::print::{Form, json_line, line};
use super::{Caller, Connected, Error, Result};
use crate::cli::client::endpoints::{
    CALL_TIMEOUT, Endpoints, MAX_RESPONSE_BYTES, is_retryable, unary, with_leader, within,
};
use crate::cli::client::{Cause, ClientError, RETRY_PAUSE};
use crate::cli::outage;
use holdfast_messages::pb::WatchResponse;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
};
use holdfast_messages::pb::mvccpb::{Event, KeyValue};

/// The exit code of etcdctl when the cluster ends a watch.
const EXIT_CANCELLED: u8 = 5;
/// A member sends a heartbeat after 2 s. This applies from the first one on, because etcd sends none.
const MAX_SILENCE: Duration = Duration::from_secs(7);

#[derive(Debug, Args)]
#[command(mut_args = as_in_go, after_help = "It waits out an outage, unless you pass --command-timeout.\n\nExample:\n  holdfast watch config/ --prefix")]
pub struct Watch {
    #[command(flatten)]
    span: Span,
    /// Begin at this revision
    #[arg(long, value_name = "REVISION")]
    rev: Option<i64>,
    /// Also print each key's previous value
    #[arg(long)]
    prev_kv: bool,
    #[command(flatten)]
    form: Form,
    /// Run this for each change, with ETCD_WATCH_KEY, ETCD_WATCH_VALUE, ETCD_WATCH_EVENT_TYPE and ETCD_WATCH_REVISION
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) async fn run(command: Connected<Watch>) -> Result {
    let limit = command.cluster.command_timeout.unwrap_or(Duration::MAX);
    let (watch, mut caller) = command.open().await?;
    let ((key, range_end), start_revision) = (watch.span.range()?, watch.rev.unwrap_or(0));
    let mut wanted = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: watch.prev_kv,
        progress_notify: true,
        ..Default::default()
    };
    caller.find_member().await?;
    caller.endpoints = caller.endpoints.with_timeout(limit);
    let mut last_put = None;
    loop {
        let mut probed = caller.endpoints.clone();
        let attempt = async {
            let searching = caller.endpoints.clone();
            tokio::select! {
                found = caller.find_member() => found?,
                new = cluster_to_follow(&searching) => return Ok(End::Replaced(new)),
            }
            watch.follow(&caller, &mut wanted, &mut last_put).await.map(End::Failed)
        };
        match outage::beside(&mut probed, attempt).await?.transpose()? {
            Some(End::Failed(status)) if !is_retryable(&status) => {
                return Err(ClientError::Refused(status).into());
            }
            Some(End::Failed(_)) => _ = caller.endpoints.rotate(),
            Some(End::Replaced(new)) => {
                outage::follow(&mut caller.endpoints, &new);
                if has_other_history(&mut caller.endpoints, &wanted, last_put.as_ref()).await? {
                    wanted.start_revision = 1;
                    last_put = None;
                }
            }
            None => caller.endpoints = probed,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Why an attempt to watch has ended.
enum End {
    Failed(Status),
    Replaced(String),
}

async fn cluster_to_follow(endpoints: &Endpoints) -> String {
    loop {
        let successor = endpoints.successor().await;
        if successor.may_follow {
            return successor.name;
        }
    }
}

/// Whether a new cluster lacks what the watch has seen, so that its revision means nothing there. A restored cluster
/// may have it, and must not have its changes printed twice.
async fn has_other_history(
    endpoints: &mut Endpoints,
    wanted: &WatchCreateRequest,
    last_put: Option<&KeyValue>,
) -> Result<bool> {
    let request = RangeRequest {
        key: last_put.map_or(&wanted.key, |put| &put.key).clone(),
        revision: last_put.map_or(0, |put| put.mod_revision),
        ..RangeRequest::default()
    };
    let read =
        |channel| unary::<_, RangeResponse>(channel, "KV/Range", with_leader(request.clone()));
    let found = match endpoints.call_with_retry(endpoints.time_limit(), read).await {
        Err(ClientError::Refused(status))
            if last_put.is_some() && status.code() == Code::OutOfRange =>
        {
            if Cause::of(&status) == Some(Cause::FutureRevision) {
                return Ok(true);
            }
            // The put is compacted, so only the revisions can be compared.
            return Box::pin(has_other_history(endpoints, wanted, None)).await;
        }
        found => found?,
    };
    let is_behind = found.header.unwrap_or_default().revision + 1 < wanted.start_revision;
    Ok(is_behind || last_put.is_some_and(|put| found.kvs.first() != Some(put)))
}

impl Watch {
    /// Prints one stream, and advances `wanted` and `last_put`. Returns why it has ended.
    async fn follow(
        &self,
        caller: &Caller,
        wanted: &mut WatchCreateRequest,
        last_put: &mut Option<KeyValue>,
    ) -> Result<Status> {
        let create =
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(wanted.clone())) };
        let mut request = with_leader(stream::iter([create]).chain(stream::pending()));
        request.metadata_mut().insert("holdfast-heartbeat", "true".parse().expect("it is text"));
        let mut client = WatchClient::new(caller.endpoints.channel())
            .max_decoding_message_size(MAX_RESPONSE_BYTES);
        let mut answers = match within(CALL_TIMEOUT, client.watch(request)).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return Ok(status),
        };
        let mut silence = Duration::MAX;
        loop {
            let answer = match within(silence, answers.message()).await {
                Ok(Some(answer)) => answer,
                Ok(None) => return Ok(Status::unavailable("the member has ended the watch")),
                Err(status) => return Ok(status),
            };
            if answer.canceled {
                let reason = match answer.compact_revision {
                    0 => answer.cancel_reason,
                    revision => format!(
                        "the required revision has been compacted; the oldest is {revision}"
                    ),
                };
                return Err(Error::new(
                    format!("the watch was cancelled: {reason}"),
                    EXIT_CANCELLED,
                ));
            }
            match (answer.events.last().and_then(|event| event.kv.as_ref()), answer.header) {
                (Some(last), _) => {
                    wanted.start_revision = last.mod_revision + 1;
                    // A deletion has no version.
                    if last.version > 0 {
                        *last_put = Some(last.clone());
                    }
                    self.print(&answer)?;
                }
                (None, Some(_)) if answer.created && wanted.start_revision != 0 => {}
                (None, Some(now)) => {
                    wanted.start_revision = wanted.start_revision.max(now.revision + 1)
                }
                (None, None) => silence = MAX_SILENCE,
            }
        }
    }

    fn print(&self, answer: &WatchResponse) -> Result {
        if self.form.is_json() {
            let (header, events) =
                (json::header(answer.header), answer.events.iter().map(json::event).collect());
            json_line(&json::Watch { header, events, ..Default::default() })?;
        } else {
            for event in &answer.events {
                line(event.r#type().as_str_name())?;
                event.prev_kv.iter().chain(&event.kv).try_for_each(|pair| self.form.pair(pair))?;
            }
        }
        answer.events.iter().try_for_each(|event| self.run_command(event))
    }

    fn run_command(&self, event: &Event) -> Result {
        let ([program, arguments @ ..], Some(pair)) = (&self.command[..], &event.kv) else {
            return Ok(());
        };
        let mut command = std::process::Command::new(program);
        command.args(arguments).env("ETCD_WATCH_REVISION", pair.mod_revision.to_string());
        // etcdctl quotes these.
        for (name, text) in [
            ("EVENT_TYPE", event.r#type().as_str_name().as_bytes()),
            ("KEY", &pair.key),
            ("VALUE", &pair.value),
        ] {
            command.env(format!("ETCD_WATCH_{name}"), format!("{:?}", OsStr::from_bytes(text)));
        }
        match command.status() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("{}: {status}", program.display()).into()),
            Err(error) => Err(format!("{}: {error}", program.display()).into()),
        }
    }
}
