//! Makes calls at one cluster. A change is repeated only after a refusal that shows that it had no effect.

use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

use super::Result;
use crate::api::etcd::fence::{FENCE_BINARY, FENCE_CHECKED};
use crate::cli::cluster::ClusterOptions;
use crate::client::endpoints::{
    Endpoints, is_retryable, reason, smallest_read, with_leader, within,
};
use crate::client::login::Channel;
use crate::client::{ClientError, RETRY_PAUSE, identity};
use crate::pb::etcdserverpb::{RangeResponse, TxnRequest, TxnResponse};

/// How long a silent endpoint delays a command.
const STRAGGLERS: Duration = Duration::from_millis(200);
/// Members accept a change of membership only after they have been connected for 5 s.
const MAX_UNHEALTHY: Duration = Duration::from_secs(15);

pub(super) struct Caller {
    pub endpoints: Endpoints,
    metadata: MetadataMap,
}

impl Caller {
    pub async fn open(options: &ClusterOptions) -> Result<Caller> {
        let (mut endpoints, mut metadata) = (options.open()?, MetadataMap::new());
        let named = endpoints.census(STRAGGLERS).await;
        identity::conflict(&named).map_or(Ok(()), Err)?;
        if let Some(name) = named.first().and_then(|(_, name)| name.parse().ok()) {
            metadata.insert(identity::CLUSTER, name);
            while !named.iter().any(|(address, _)| address == endpoints.address()) {
                endpoints.rotate();
            }
        }
        Ok(Caller { endpoints, metadata })
    }

    /// A request that only this cluster serves, and only at a member with a leader.
    pub fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = with_leader(message);
        request.metadata_mut().as_mut().extend(self.metadata.as_ref().clone());
        request
    }

    /// Calls a `method` of etcd's API, such as `KV/Range`, that may be repeated.
    pub async fn read<A: Message + Default + 'static>(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result<A> {
        let limit = self.endpoints.time_limit();
        let call = |channel| {
            unary(
                channel,
                method,
                Request::from_parts(self.metadata.clone(), Default::default(), message.clone()),
            )
        };
        Ok(self.endpoints.call_with_attempts_of(limit, limit, call).await?)
    }

    /// Makes a change whose answer says nothing.
    pub async fn change(
        &mut self,
        method: &str,
        message: impl Message + Clone + 'static,
    ) -> Result {
        self.write(method, message, &[]).await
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
            let mut request = self.request(message.clone());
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
                    return Err("the change was made, but the member has not confirmed its fence"
                        .to_owned()
                        .into());
                }
                Err(status) => status,
            };
            let says = |ends: &[&str]| ends.iter().any(|end| status.message().ends_with(end));
            let patience = match () {
                () if says(&["unhealthy cluster", "not enough started members"]) => MAX_UNHEALTHY,
                () if says(&["no leader", "too many requests"]) => limit,
                () if is_retryable(&status)
                    && !(status.code() == Code::Unknown
                        && status.message().starts_with("etcdserver")) =>
                {
                    return Err(format!(
                        "the change may or may not have been made: {}",
                        reason(&status)
                    )
                    .into());
                }
                () => Duration::ZERO,
            };
            if began.elapsed() >= patience {
                return Err(ClientError::Refused(status).into());
            }
            sleep(5 * RETRY_PAUSE).await;
        }
    }

    /// Switches to a member that reaches its leader, and logs in there.
    pub async fn find_member(&mut self) -> Result {
        let metadata = self.request(()).into_parts().0;
        let read = |channel| {
            let request = Request::from_parts(
                metadata.clone(),
                Default::default(),
                smallest_read().into_inner(),
            );
            unary::<_, RangeResponse>(channel, "KV/Range", request)
        };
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
        let mut request = self.request(TxnRequest::default());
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

async fn unary<Q: Message + 'static, A: Message + Default + 'static>(
    channel: Channel,
    method: &str,
    request: Request<Q>,
) -> std::result::Result<Response<A>, Status> {
    let mut client =
        tonic::client::Grpc::new(channel).max_decoding_message_size(super::keys::MAX_ANSWER_BYTES);
    client.ready().await.map_err(Status::from_error)?;
    let path = format!("/etcdserverpb.{method}").parse().expect("a method's name is a path");
    client.unary(request, path, tonic_prost::ProstCodec::default()).await
}
