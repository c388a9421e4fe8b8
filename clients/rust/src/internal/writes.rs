//! The numbered writes of a command.

use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use super::{Channel, Members};
use crate::calls::{refuses_writer, revoke};
use crate::writer::{Next, OPEN_WRITER};

/// Why a numbered write has not succeeded.
#[derive(Debug)]
pub enum Unwritten {
    /// The cluster numbers no writes, as with etcd. Nothing was written.
    Unnumbered,
    /// No member has answered in time, and nothing was written.
    Unreachable,
    Refused(Status),
    /// It may have been applied. Without an error, no member has answered in time.
    InDoubt(Option<Status>),
}

impl Members {
    /// Makes a numbered write within about `limit`, as [`Members::repeat`] does. `call` must add the metadata that it gets
    /// to its request.
    pub async fn write<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        limit: Duration,
        call: impl Fn(Channel, MetadataMap) -> F,
    ) -> Result<T, Unwritten> {
        let (write, began) = (self.writer.begin(), Instant::now());
        let attempts = write.attempts();
        let attempt = async |channel: Channel| {
            // A failure of the login leaves no doubt.
            channel.token().await?;
            let mut metadata = MetadataMap::new();
            attempts.begin(&mut metadata).map_err(|it| Status::failed_precondition(it.detail()))?;
            let ended = call(channel, metadata).await.inspect(|_| attempts.note_success());
            match ended.map_err(|status| (attempts.note_failure(&status), status)) {
                Err((Next::Undecided, status)) => Err(status),
                decided => Ok(Response::new(decided)),
            }
        };
        let failure = loop {
            self.open_writer(limit).await?;
            match self.repeat(limit, limit, &attempt).await {
                Some(Ok(Ok(response))) => return Ok(response),
                Some(Ok(Err((Next::Anew, _)))) if began.elapsed() < limit => {}
                Some(Ok(Err((_, status))) | Err(status)) => break Some(status),
                None => break None,
            }
        };
        Err(match write.end() {
            true => Unwritten::InDoubt(failure),
            false => failure.map_or(Unwritten::Unreachable, Unwritten::Refused),
        })
    }

    /// Succeeds if the next write has a number.
    async fn open_writer(&mut self, limit: Duration) -> Result<(), Unwritten> {
        if self.home().is_none() {
            // The lease belongs to a cluster, which the first call finds.
            let found = self.repeat(limit, limit, async |_| Ok(Response::new(()))).await;
            found.ok_or(Unwritten::Unreachable)?.map_err(Unwritten::Refused)?;
        }
        let is_holdfast = self.connection().is_holdfast();
        if let Some(request) = self.writer.due(&self.connection().cluster).filter(|_| is_holdfast) {
            let open = async |channel: Channel| {
                channel.token().await?;
                match channel.0.unary(OPEN_WRITER, request, MetadataMap::new()).await {
                    Err(status) if refuses_writer(&status) => Ok(Response::new(None)),
                    opened => opened.map(|response| response.map(Some)),
                }
            };
            let (sent_at, opened) = (Instant::now(), self.repeat(limit, limit, &open).await);
            match opened.ok_or(Unwritten::Unreachable)?.map_err(Unwritten::Refused)? {
                Some(response) => self.writer.note_opened(sent_at, response),
                None => self.writer.note_refused(),
            }
        }
        self.writer.has_numbers().then_some(()).ok_or(Unwritten::Unnumbered)
    }

    /// Ends the lease of the numbered writes, if there is one. That also stops a write that is in doubt.
    pub async fn close_writer(&self) {
        revoke(&self.writer, &self.channel().0).await;
    }
}
