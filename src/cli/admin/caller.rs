//! Makes calls at one cluster. A change is repeated only after a refusal that shows that it had no effect.

use std::time::Duration;

use holdfast_client::internal::CLUSTER;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::{Error, Result};
use crate::cli::client::endpoints::{
    Endpoints, is_retryable, reason, smallest_read, unary, with_leader, within,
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
        self.write(method, message, &[]).await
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

    /// Makes a change, if the locks of all `fences` are held. Each one comes with its metadata key.
    pub async fn write<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
        fences: &[(&'static str, String)],
    ) -> Result<A> {
        let (began, limit) = (Instant::now(), self.endpoints.time_limit());
        loop {
            self.find_member().await?;
            let mut request = with_leader(message.clone());
            for (header, fence) in fences {
                request
                    .metadata_mut()
                    .append_bin(*header, MetadataValue::from_bytes(fence.as_bytes()));
            }
            if !fences.is_empty() {
                self.require_fences().await?;
            }
            let status = match within(limit, unary(self.endpoints.channel(), method, request)).await
            {
                Ok(answer)
                    if fences.is_empty() || answer.metadata().contains_key(FENCE_CHECKED) =>
                {
                    return Ok(answer.into_inner());
                }
                Ok(_) => {
                    return Err(
                        "the change was made, but the member has not confirmed its fence".into()
                    );
                }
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

    /// Fails if the member accepts a malformed fence, as etcd and its proxy do.
    async fn require_fences(&self) -> Result {
        let mut request = with_leader(TxnRequest::default());
        request.metadata_mut().insert_bin(FENCE_BINARY, MetadataValue::from_bytes(b"probe"));
        let probe = unary::<_, TxnResponse>(self.endpoints.channel(), "KV/Txn", request);
        let problem = match within(self.endpoints.time_limit(), probe).await {
            Err(status) if status.code() == Code::InvalidArgument => return Ok(()),
            Err(status) => reason(&status),
            Ok(_) => "it ignores fences, as etcd and its proxy do".to_owned(),
        };
        Err(format!("nothing was written at {}: {problem}", self.endpoints.address()).into())
    }
}

/// The error of a change that was sent.
fn failed_change(status: Status) -> Error {
    let is_etcds_refusal = status.code() == Code::Unknown
        && Cause::of(&status).is_some_and(|it| it != Cause::TimedOut);
    if is_retryable(&status) && !is_etcds_refusal {
        return format!("the change may or may not have been made: {}", reason(&status)).into();
    }
    ClientError::Refused(status).into()
}
