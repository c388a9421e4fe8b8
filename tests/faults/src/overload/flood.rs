//! A neighbour at work: it repeats its round of calls as fast as it can, abandons those that take long, and counts what
//! they have done.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use holdfast_e2e::addresses::Address;
use holdfast_e2e::ports::Port;
use http::StatusCode;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::Outcome;
use super::table::{Effect, Neighbour, Step};

const PATIENCE: Duration = Duration::from_secs(3);
/// One caller in this many, from the first of each connection on, abandons only streams. So some rounds end even if each
/// call has to wait for long.
const PATIENT_EVERY: usize = 20;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);
/// As in etcd, the services for locks and elections give these errors no code.
const OVERLOAD_TEXTS: [&str; 2] = ["etcdserver: too many requests", "context deadline exceeded"];
/// A flag and a length precede each gRPC message.
const FRAME_HEAD_BYTES: usize = 5;

/// It has a thread of its own, so that it does not delay the measured clients.
pub struct Flood {
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
}

#[derive(Default)]
pub struct Tally {
    pub calls: AtomicU64,
    /// The effects of the last step of all rounds.
    pub effects: AtomicU64,
    /// Calls that the member has refused because it is overloaded.
    pub shed: AtomicU64,
    /// The first sign that the neighbour does not do what its line says.
    pub mistake: OnceLock<String>,
}

struct Shared {
    neighbour: Neighbour,
    member: Address,
    token: String,
    unused_port: Port,
    rounds: AtomicU64,
    tally: Tally,
}

impl Flood {
    pub fn start(neighbour: &Neighbour, member: &Address, token: String) -> Outcome<Flood> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let shared = Arc::new(Shared {
            neighbour: neighbour.clone(),
            member: member.clone(),
            token,
            unused_port: Port::reserve(),
            rounds: AtomicU64::new(0),
            tally: Tally::default(),
        });
        for _ in 0..neighbour.connections {
            let shared = shared.clone();
            runtime.spawn(async move {
                loop {
                    // An overloaded member may close connections.
                    if shared.use_connection().await.is_err() {
                        sleep(PAUSE_AFTER_ERROR).await;
                    }
                }
            });
        }
        Ok(Flood { runtime: Some(runtime), shared })
    }

    pub fn tally(&self) -> &Tally {
        &self.shared.tally
    }

    pub fn stop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    async fn use_connection(self: &Arc<Self>) -> Outcome<()> {
        let socket = self.member.handshake().await?;
        socket.get_ref().0.set_zero_linger()?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 20).initial_connection_window_size(256 << 20);
        let (sender, connection) =
            builder.max_local_error_reset_streams(None).handshake(socket).await?;
        let mut callers = JoinSet::new();
        for caller in 0..self.neighbour.callers.max(1) {
            callers
                .spawn(self.clone().repeat(sender.clone(), caller.is_multiple_of(PATIENT_EVERY)));
        }
        tokio::select! {
            ended = connection => Ok(ended?),
            _ = callers.join_next() => Ok(()),
        }
    }

    async fn repeat(self: Arc<Self>, sender: SendRequest<Bytes>, is_patient: bool) {
        loop {
            // The tally has the refusals. Otherwise a call was abandoned, or its stream has broken.
            if self.round(&sender, is_patient).await.is_err() {
                sleep(PAUSE_AFTER_ERROR).await;
            }
            if self.neighbour.callers == 0 {
                return;
            }
        }
    }

    /// Makes the calls in turn, as long as each has its effect.
    async fn round(&self, sender: &SendRequest<Bytes>, is_patient: bool) -> Outcome<()> {
        let round = 1 + self.rounds.fetch_add(1, Relaxed);
        let mut first_response = None;
        for (index, step) in self.neighbour.steps.iter().enumerate() {
            let body = self.body(step, round, first_response.as_ref());
            let body = body.inspect_err(|error| self.note_mistake(step, &error.to_string()))?;
            let is_last = index + 1 == self.neighbour.steps.len();
            let mut has_worked = false;
            let call = self.call(sender.clone(), step, body, |response| {
                has_worked = true;
                first_response.get_or_insert(response);
                self.tally.effects.fetch_add(u64::from(is_last), Relaxed);
            });
            let is_stream = step.method.as_ref().is_some_and(|it| it.is_server_streaming());
            if is_patient && !is_stream {
                call.await?
            } else {
                timeout(PATIENCE, call).await??
            }
            if !has_worked {
                break;
            }
        }
        Ok(())
    }

    /// Replaces the variables of a request.
    fn body(&self, step: &Step, round: u64, first_response: Option<&Bytes>) -> Outcome<Bytes> {
        if let Some(constant) = &step.constant {
            return Ok(constant.clone());
        }
        let mut pieces = step.request.split('$');
        let mut text = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let end = piece.find(|it: char| !it.is_ascii_alphabetic() && it != '.');
            let (name, rest) = piece.split_at(end.unwrap_or(piece.len()));
            text += &match name {
                "N" => round.to_string(),
                "URL" => self.unused_port.url(),
                field => {
                    let value =
                        first_response.and_then(|it| self.neighbour.steps[0].field(it, field));
                    String::from_utf8(
                        value.ok_or_else(|| format!("the first response has no {field}"))?.into(),
                    )?
                }
            };
            text += rest;
        }
        step.encode(&text)
    }

    async fn call(
        &self,
        sender: SendRequest<Bytes>,
        step: &Step,
        body: Bytes,
        on_effect: impl FnMut(Bytes),
    ) -> Outcome<()> {
        let request = http::Request::builder()
            .method(if body.is_empty() { "GET" } else { "POST" })
            .uri(format!("{}/{}", self.member.url(), step.path))
            .header("te", "trailers");
        let request = match step.method {
            Some(_) => {
                request.header("content-type", "application/grpc").header("token", &self.token)
            }
            None => request
                .header("content-type", "application/json")
                .header("authorization", format!("Bearer {}", self.token)),
        };
        let (response, mut stream) =
            sender.ready().await?.send_request(request.body(())?, false)?;
        stream.send_data(body, step.repeated.is_empty())?;
        self.tally.calls.fetch_add(1, Relaxed);
        let sending = async {
            loop {
                stream.reserve_capacity(1);
                while stream.capacity() == 0 {
                    std::future::poll_fn(|context| stream.poll_capacity(context))
                        .await
                        .ok_or("it has ended")??;
                }
                stream.send_data(step.repeated.clone(), false)?;
            }
        };
        tokio::select! {
            // A refusal also ends the sending.
            biased;
            ended = self.receive(step, response, on_effect) => ended,
            failed = sending, if !step.repeated.is_empty() => failed,
        }
    }

    async fn receive(
        &self,
        step: &Step,
        response: ResponseFuture,
        mut on_effect: impl FnMut(Bytes),
    ) -> Outcome<()> {
        let status = read(response, step.method.is_some(), |message| match &step.effect {
            Effect::Success => on_effect(message),
            Effect::Field(path) if step.field(&message, path).is_some() => on_effect(message),
            Effect::Field(_) | Effect::Refusal => {}
        })
        .await?;
        if step.refusals.iter().any(|text| status.message().contains(text)) {
            if step.effect == Effect::Refusal {
                on_effect(Bytes::new());
            }
            return Ok(());
        }
        match status.code() {
            Code::Ok => {}
            Code::ResourceExhausted | Code::Unavailable | Code::DeadlineExceeded => {
                self.tally.shed.fetch_add(1, Relaxed);
            }
            Code::Unknown if OVERLOAD_TEXTS.contains(&status.message()) => {
                self.tally.shed.fetch_add(1, Relaxed);
            }
            _ => self.note_mistake(step, status.message()),
        }
        Ok(())
    }

    fn note_mistake(&self, step: &Step, text: &str) {
        self.tally.mistake.get_or_init(|| format!("{}: {text}", step.path));
    }
}

/// Reads a response to its end. The body of a successful call of plain HTTP is one message.
async fn read(
    response: ResponseFuture,
    is_grpc: bool,
    mut on_message: impl FnMut(Bytes),
) -> Outcome<Status> {
    let (head, mut body) = response.await?.into_parts();
    let mut unread = BytesMut::new();
    while let Some(piece) = body.data().await.transpose()? {
        body.flow_control().release_capacity(piece.len())?;
        unread.extend_from_slice(&piece);
        while is_grpc && let Some(message) = take_message(&mut unread) {
            on_message(message);
        }
    }
    if is_grpc {
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        return Ok(Status::from_header_map(&trailers).ok_or("the response has no status")?);
    }
    let code = match head.status {
        StatusCode::OK => {
            on_message(unread.split().freeze());
            Code::Ok
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        _ => Code::Unknown,
    };
    Ok(Status::new(code, format!("{} {}", head.status, String::from_utf8_lossy(&unread))))
}

fn take_message(unread: &mut BytesMut) -> Option<Bytes> {
    let length = u32::from_be_bytes(unread.get(1..FRAME_HEAD_BYTES)?.try_into().ok()?);
    let end = FRAME_HEAD_BYTES + length as usize;
    (unread.len() >= end).then(|| unread.split_to(end).freeze().slice(FRAME_HEAD_BYTES..))
}
