//! Makes calls at one cluster.
//!
//! A write of keys has a number, so it is repeated after any failure. Any other change, and a write where the cluster numbers
//! none, goes to a member that has just passed a probe. It is repeated only after a refusal that shows that it had no effect.

use std::time::Duration;

use holdfast_client::internal::{CLUSTER, Channel, Unwritten};
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

use super::{Error, Result};
use crate::cli::client::endpoints::{
    Endpoints, address, is_retryable, reason, smallest_read, unary, with_leader, within,
};
use crate::cli::client::{Cause, ClientError, RETRY_PAUSE};
use crate::cli::cluster::ClusterOptions;
use holdfast_etcd_api::fence::{FENCE_BINARY, FENCE_CHECKED};
use holdfast_messages::pb::etcdserverpb::{RangeResponse, TxnRequest, TxnResponse};
use holdfast_messages::pb::holdfastpb::SupportResponse;

/// Members accept a change of membership only after they have been connected for 5 s.
const MAX_UNHEALTHY: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(super) struct Caller {
    pub endpoints: Endpoints,
}

impl Caller {
    pub async fn open(options: &ClusterOptions) -> Result<Caller> {
        let mut endpoints = options.open()?;
        endpoints.census().await?;
        Ok(Caller { endpoints })
    }

    /// Calls a `method` that may be repeated. It is named as for [`unary`].
    pub async fn read<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result<A> {
        self.read_within(self.endpoints.time_limit(), method, message).await
    }

    /// As [`Caller::read`], with another time limit.
    pub async fn read_within<A: Message + Default + 'static>(
        &mut self,
        limit: Duration,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result<A> {
        let call = |channel| unary(channel, method, Request::new(message.clone()));
        Ok(self.endpoints.call_with_attempts_of(limit, limit, call).await?)
    }

    /// Whether the current member runs Holdfast, and not etcd.
    pub async fn is_holdfast(&mut self) -> Result<bool> {
        match self.read::<SupportResponse>("/holdfast.v1.Upgrade/Support", ()).await {
            Err(error) if error.is(Cause::Unimplemented) => Ok(false),
            support => support.map(|_| true),
        }
    }

    /// Makes a change whose answer says nothing.
    pub async fn change(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result {
        self.administer(method, message).await
    }

    /// Makes a change that cannot have a number.
    pub async fn administer<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result<A> {
        self.write_unnumbered(method, message, &[]).await
    }

    /// As [`Caller::change`], also at a member that has no leader. The current member must just have answered.
    pub async fn change_without_leader(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result {
        if self.endpoints.probe().await.is_ok() || self.endpoints.switch_to_healthy().await {
            return self.change(method, message).await;
        }
        let limit = self.endpoints.time_limit();
        self.endpoints.call_once(limit, method, message).await.map_err(failed_change)
    }

    /// Writes keys, if the locks of all `fences` are held. Each one comes with its metadata key. Call [`Caller::close`] after
    /// the last write.
    pub async fn write<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
        fences: &[(&'static str, String)],
    ) -> Result<A> {
        let limit = self.endpoints.time_limit();
        let call = async |channel: Channel, number: MetadataMap| {
            require_fences(&channel, fences).await?;
            unary(channel, method, fenced(message.clone(), number, fences)).await
        };
        match self.endpoints.write(limit, &call).await {
            Ok(answer) => confirmed(answer, fences),
            Err(Unwritten::Unnumbered) => self.write_unnumbered(method, message, fences).await,
            Err(Unwritten::Refused(status)) => Err(ClientError::Refused(status).into()),
            Err(Unwritten::Unreachable) => Err(self.endpoints.unreachable_error().await.into()),
            Err(Unwritten::InDoubt(Some(status))) => Err(in_doubt(reason(&status))),
            Err(Unwritten::InDoubt(None)) => {
                Err(in_doubt(self.endpoints.unreachable_error().await))
            }
        }
    }

    /// Frees what the cluster remembers of the command's writes.
    pub async fn close(self) {
        self.endpoints.close_writer().await;
    }

    async fn write_unnumbered<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
        fences: &[(&'static str, String)],
    ) -> Result<A> {
        let (began, limit) = (Instant::now(), self.endpoints.time_limit());
        loop {
            self.find_member().await?;
            let channel = self.endpoints.channel();
            within(limit, require_fences(&channel, fences)).await.map_err(|it| reason(&it))?;
            let request = fenced(message.clone(), MetadataMap::new(), fences);
            let status = match within(limit, unary(channel, method, request)).await {
                Ok(answer) => return confirmed(answer, fences),
                Err(status) => status,
            };
            let patience = match Cause::of(&status) {
                Some(Cause::Unhealthy) => MAX_UNHEALTHY,
                Some(Cause::NoLeader | Cause::Overloaded) => limit,
                // A member of another cluster has done nothing.
                _ if status.metadata().contains_key(CLUSTER) => limit,
                _ => return Err(failed_change(status)),
            };
            if began.elapsed() >= patience {
                return Err(ClientError::Refused(status).into());
            }
            sleep(5 * RETRY_PAUSE).await;
        }
    }

    /// Switches to a member that reaches its leader, and logs in there.
    pub async fn find_member(&mut self) -> Result {
        let read = |channel| unary::<_, RangeResponse>(channel, "KV/Range", smallest_read());
        match self.endpoints.call_with_retry(self.endpoints.time_limit(), read).await {
            Err(ClientError::Refused(status))
                if matches!(status.code(), Code::PermissionDenied | Code::DataLoss) =>
            {
                Ok(())
            }
            found => Ok(found.map(drop)?),
        }
    }
}

fn fenced<T>(
    message: T,
    mut metadata: MetadataMap,
    fences: &[(&'static str, String)],
) -> Request<T> {
    for (header, fence) in fences {
        metadata.append_bin(*header, MetadataValue::from_bytes(fence.as_bytes()));
    }
    let mut request = with_leader(message);
    request.metadata_mut().as_mut().extend(metadata.into_headers());
    request
}

/// Fails if there are `fences`, and the member accepts a malformed one, as etcd and its proxy do.
async fn require_fences(
    member: &Channel,
    fences: &[(&'static str, String)],
) -> std::result::Result<(), Status> {
    if fences.is_empty() {
        return Ok(());
    }
    let probe =
        fenced(TxnRequest::default(), MetadataMap::new(), &[(FENCE_BINARY, "probe".into())]);
    match unary::<_, TxnResponse>(member.clone(), "KV/Txn", probe).await {
        Err(status) if status.code() == Code::InvalidArgument => Ok(()),
        Err(status) => Err(status),
        Ok(_) => Err(Status::failed_precondition(format!(
            "nothing was written at {}: it ignores fences, as etcd and its proxy do",
            address(member.url())
        ))),
    }
}

fn confirmed<A>(answer: Response<A>, fences: &[(&'static str, String)]) -> Result<A> {
    if fences.is_empty() || answer.metadata().contains_key(FENCE_CHECKED) {
        return Ok(answer.into_inner());
    }
    Err("the change was made, but the member has not confirmed its fence".into())
}

fn in_doubt(cause: impl std::fmt::Display) -> Error {
    format!("the change may or may not have been made: {cause}").into()
}

/// The error of a change that was sent.
fn failed_change(status: Status) -> Error {
    let is_etcds_refusal = status.code() == Code::Unknown
        && Cause::of(&status).is_some_and(|it| it != Cause::TimedOut);
    if is_retryable(&status) && !is_etcds_refusal {
        return in_doubt(reason(&status));
    }
    ClientError::Refused(status).into()
}
