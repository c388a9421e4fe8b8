//! Metrics of gRPC calls, with the semantics of Go's gRPC servers.
//!
//! Each method has its own counters, which are looked up once when a call begins. A call counts as handled when
//! its response ends or its client cancels it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use tonic::{Code, Status};

use super::client_versions::ClientVersions;
use holdfast_base::clock::Clock;
use holdfast_base::metrics::{Attempts, Buckets, Counter, Histogram, Kind, Page};
use holdfast_messages::pb::schema::{self, METHODS};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcKind {
    Unary,
    ServerStream,
    BidiStream,
}

impl RpcKind {
    fn of(method: &schema::Method) -> RpcKind {
        match (method.client_streaming, method.server_streaming) {
            (true, _) => RpcKind::BidiStream,
            (false, true) => RpcKind::ServerStream,
            (false, false) => RpcKind::Unary,
        }
    }

    pub fn is_stream(self) -> bool {
        self != RpcKind::Unary
    }

    fn label(self) -> &'static str {
        match self {
            RpcKind::Unary => "unary",
            RpcKind::ServerStream => "server_stream",
            RpcKind::BidiStream => "bidi_stream",
        }
    }
}

/// The methods of the client port that are not in `proto/`.
const STANDARD_METHODS: [(&str, &str, RpcKind); 4] = [
    ("grpc.health.v1.Health", "Check", RpcKind::Unary),
    ("grpc.health.v1.Health", "Watch", RpcKind::ServerStream),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo", RpcKind::BidiStream),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo", RpcKind::BidiStream),
];

/// The status codes in numerical order, with Go's names.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The counters of one method.
struct Method {
    service: &'static str,
    name: &'static str,
    rpc_kind: RpcKind,
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; CODES.len()],
    request: Option<RequestMetrics>,
    /// Only set if extensive metrics are enabled.
    seconds: Option<Histogram>,
}

/// The latency of a request type that reads or changes replicated state, under etcd's name for that type.
struct RequestMetrics {
    name: String,
    duration: Attempts,
}

impl RequestMetrics {
    fn for_method(service: &str, method: &str) -> Option<RequestMetrics> {
        let name = match (service, method) {
            ("etcdserverpb.KV", "Compact") => "Compaction".to_owned(),
            ("etcdserverpb.KV", "Range" | "Put" | "DeleteRange" | "Txn")
            | ("etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke")
            | ("etcdserverpb.Maintenance", "Alarm") => method.to_owned(),
            ("etcdserverpb.Auth", _) if method.starts_with("Auth") => method.to_owned(),
            ("etcdserverpb.Auth", _) => format!("Auth{method}"),
            _ => return None,
        };
        Some(RequestMetrics { name, duration: Attempts::new(Buckets::DISK) })
    }
}

/// The counters of all methods.
pub struct CallMetrics {
    methods: Vec<Method>,
    /// The size of messages without their frames, as in etcd.
    received_bytes: Counter,
    sent_bytes: Counter,
    clients: ClientVersions,
    clock: Arc<dyn Clock>,
}

impl CallMetrics {
    /// If `extensive` is set, the duration of every call is measured too.
    pub fn new(clock: Arc<dyn Clock>, extensive: bool) -> CallMetrics {
        let declared = METHODS.iter().map(|it| (it.service, it.name, RpcKind::of(it)));
        let methods = declared.chain(STANDARD_METHODS).map(|(service, name, rpc_kind)| Method {
            service,
            name,
            rpc_kind,
            started: Counter::default(),
            received: Counter::default(),
            sent: Counter::default(),
            handled: std::array::from_fn(|_| Counter::default()),
            request: RequestMetrics::for_method(service, name),
            seconds: extensive.then(|| Histogram::new(Buckets::Default)),
        });
        let (received_bytes, sent_bytes, clients) = Default::default();
        CallMetrics { methods: methods.collect(), received_bytes, sent_bytes, clients, clock }
    }

    /// The indices of a service's methods.
    pub fn service(&self, name: &str) -> Range<usize> {
        let has_service = |method: &Method| method.service == name;
        let start = self.methods.iter().position(has_service).unwrap_or(self.methods.len());
        start..start + self.methods[start..].iter().take_while(|method| has_service(method)).count()
    }

    /// How many calls of `method` in `service` have succeeded.
    pub fn succeeded_calls(&self, service: &str, method: &str) -> u64 {
        let methods = &self.methods[self.service(service)];
        let found = methods.iter().find(|known| known.name == method);
        found.map_or(0, |method| method.handled[0].get())
    }

    /// Begins a call of the method at `path` in `service`. `None` if the method does not exist.
    pub fn begin(
        self: &Arc<CallMetrics>,
        service: Range<usize>,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Call> {
        let name = path.rsplit('/').next()?;
        let first = service.start;
        let at = first + self.methods[service].iter().position(|method| method.name == name)?;
        let method = &self.methods[at];
        method.started.increment();
        self.clients.count(headers, method.rpc_kind);
        let timeout = grpc_timeout(headers);
        let timed = timeout.is_some() || method.request.is_some() || method.seconds.is_some();
        let started_at = if timed { self.clock.monotonic() } else { Duration::ZERO };
        Some(Call { calls: self.clone(), method: at, started_at, timeout, ended: false })
    }

    /// Writes the request metrics of etcd itself, in addition to those of its gRPC library.
    pub fn write_requests(&self, page: &mut Page) {
        let name = "etcd_server_request_duration_seconds";
        let mut family = page.family(name, Kind::HISTOGRAM, "How long requests took, by type.");
        for request in self.methods.iter().filter_map(|method| method.request.as_ref()) {
            family.attempts(&[("type", &request.name)], &request.duration);
        }
        self.clients.write(page);
    }

    pub fn write(&self, page: &mut Page) {
        let name = "etcd_network_client_grpc_received_bytes_total";
        page.counter(name, "Bytes of messages from gRPC clients.", self.received_bytes.get());
        let name = "etcd_network_client_grpc_sent_bytes_total";
        page.counter(name, "Bytes of messages to gRPC clients.", self.sent_bytes.get());
        type Count = fn(&Method) -> &Counter;
        let counts: [(&'static str, &str, Count); 3] = [
            ("grpc_server_started_total", "Calls begun.", |method| &method.started),
            ("grpc_server_msg_received_total", "Messages from clients.", |method| &method.received),
            ("grpc_server_msg_sent_total", "Messages to clients.", |method| &method.sent),
        ];
        for (name, help, count) in counts {
            let mut family = page.family(name, Kind::COUNTER, help);
            for method in &self.methods {
                family.sample(&method.labels(), count(method).get());
            }
        }
        let help = "Calls completed, by status code.";
        let mut family = page.family("grpc_server_handled_total", Kind::COUNTER, help);
        for method in &self.methods {
            let [name, service, rpc_kind] = method.labels();
            for (code, handled) in CODES.iter().zip(&method.handled) {
                family.sample(&[("grpc_code", code), name, service, rpc_kind], handled.get());
            }
        }
        if self.methods.iter().any(|method| method.seconds.is_some()) {
            let help = "How long calls took.";
            let mut family = page.family("grpc_server_handling_seconds", Kind::HISTOGRAM, help);
            for method in &self.methods {
                if let Some(seconds) = &method.seconds {
                    family.histogram(&method.labels(), seconds);
                }
            }
        }
    }
}

impl Method {
    fn labels(&self) -> [(&'static str, &'static str); 3] {
        [
            ("grpc_method", self.name),
            ("grpc_service", self.service),
            ("grpc_type", self.rpc_kind.label()),
        ]
    }
}

/// One call. Dropping it before its end means that the client has cancelled it.
pub struct Call {
    calls: Arc<CallMetrics>,
    method: usize,
    /// Zero if the start time is not needed.
    started_at: Duration,
    /// The client's deadline, as a duration.
    timeout: Option<Duration>,
    ended: bool,
}

impl Call {
    pub fn rpc_kind(&self) -> RpcKind {
        self.method().rpc_kind
    }

    /// Returns a counter for the messages from the client. It may outlive the call.
    pub fn receive_counter(&self) -> ReceiveCounter {
        let (calls, method) = (self.calls.clone(), self.method);
        ReceiveCounter { calls, method, frames: MessageScanner::default() }
    }

    pub fn sent(&self, counts: MessageCounts) {
        self.method().sent.add(counts.messages);
        self.calls.sent_bytes.add(counts.bytes);
    }

    /// Records the end of the call. Later calls of this function have no effect.
    pub fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        let method = self.method();
        method.handled[code as usize].increment();
        if method.request.is_none() && method.seconds.is_none() {
            return;
        }
        let duration = self.duration();
        if let Some(request) = &method.request {
            request.duration.observe(duration, code == Code::Ok);
        }
        if let Some(seconds) = &method.seconds {
            seconds.observe(duration);
        }
    }

    fn method(&self) -> &Method {
        &self.calls.methods[self.method]
    }

    /// Whether the client's deadline has passed.
    pub fn is_past_deadline(&self) -> bool {
        self.timeout.is_some_and(|timeout| self.duration() >= timeout)
    }

    fn duration(&self) -> Duration {
        self.calls.clock.monotonic().saturating_sub(self.started_at)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        self.end(if self.is_past_deadline() { Code::DeadlineExceeded } else { Code::Cancelled });
    }
}

/// Counts the messages that a client sends in one call.
pub struct ReceiveCounter {
    calls: Arc<CallMetrics>,
    method: usize,
    frames: MessageScanner,
}

impl ReceiveCounter {
    pub fn scan(&mut self, data: &[u8]) {
        let counts = self.frames.scan(data);
        self.calls.methods[self.method].received.add(counts.messages);
        self.calls.received_bytes.add(counts.bytes);
    }
}

/// The message and byte counts of one chunk of a body.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct MessageCounts {
    /// The number of messages that begin in this chunk.
    pub messages: u64,
    /// The size of message contents, without frames.
    pub bytes: u64,
}

/// Finds the messages in a body that arrives in pieces. Each message begins with a compression flag of one byte
/// and its length in four bytes.
#[derive(Debug, Default)]
pub struct MessageScanner {
    /// The received part of the next message's prefix.
    prefix: [u8; 5],
    prefix_len: usize,
    /// The number of bytes remaining in the current message.
    remaining: usize,
}

impl MessageScanner {
    pub fn scan(&mut self, mut data: &[u8]) -> MessageCounts {
        let mut counts = MessageCounts::default();
        while !data.is_empty() {
            if self.remaining > 0 {
                let taken = self.remaining.min(data.len());
                self.remaining -= taken;
                counts.bytes += taken as u64;
                data = &data[taken..];
                continue;
            }
            let taken = (self.prefix.len() - self.prefix_len).min(data.len());
            self.prefix[self.prefix_len..][..taken].copy_from_slice(&data[..taken]);
            self.prefix_len += taken;
            data = &data[taken..];
            if self.prefix_len == self.prefix.len() {
                let [_, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
                self.prefix_len = 0;
                counts.messages += 1;
            }
        }
        counts
    }
}

/// The status code in the headers or trailers of a call.
pub fn grpc_code(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}

pub(crate) static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The time that the client allows for a call with these `headers`.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    timeout(headers.get(&GRPC_TIMEOUT)?.as_bytes())
}

/// Parses a timeout header: digits and a unit.
pub fn timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    let ns_per_unit: u64 = match unit {
        b'H' => 3_600_000_000_000,
        b'M' => 60_000_000_000,
        b'S' => 1_000_000_000,
        b'm' => 1_000_000,
        b'u' => 1_000,
        b'n' => 1,
        _ => return None,
    };
    Some(Duration::from_nanos(number.saturating_mul(ns_per_unit)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use holdfast_base::clock::ManualClock;

    fn calls() -> (Arc<ManualClock>, Arc<CallMetrics>) {
        let clock = Arc::new(ManualClock::default());
        (clock.clone(), Arc::new(CallMetrics::new(clock, true)))
    }

    fn begin(calls: &Arc<CallMetrics>, headers: &[(&'static str, &'static str)]) -> Call {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, value.parse().unwrap());
        }
        let service = calls.service("etcdserverpb.KV");
        calls.begin(service, "/etcdserverpb.KV/Put", &map).expect("a method")
    }

    fn handled(calls: &CallMetrics, code: &str) -> u64 {
        let code = CODES.iter().position(|known| *known == code).expect("a code");
        calls.methods.iter().find(|it| it.name == "Put").expect("a method").handled[code].get()
    }

    /// Parses declarations such as `rpc Range(RangeRequest) returns (stream RangeResponse);` in all files.
    #[test]
    fn every_method_is_counted_with_its_rpc_type() {
        let mut declared = BTreeSet::new();
        let folders = ["/../../proto/etcd", "/../../proto/holdfast/v1"]
            .map(|folder| env!("CARGO_MANIFEST_DIR").to_owned() + folder);
        for file in folders.iter().flat_map(|folder| std::fs::read_dir(folder).unwrap()) {
            let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
            let package = text.lines().find_map(|line| line.strip_prefix("package "));
            let package = package.unwrap().trim_end_matches(';');
            let mut service = String::new();
            for line in text.lines() {
                if let Some(name) = line.strip_prefix("service ") {
                    service = format!("{package}.{}", name.split_whitespace().next().unwrap());
                }
                let Some(method) = line.trim_start().strip_prefix("rpc ") else { continue };
                let (name, types) = method.split_once('(').unwrap();
                let rpc_kind = match types.matches("stream ").count() {
                    0 => "unary",
                    1 => "server_stream",
                    _ => "bidi_stream",
                };
                declared.insert((service.clone(), name.to_owned(), rpc_kind));
            }
        }
        let counted: BTreeSet<_> = calls()
            .1
            .methods
            .iter()
            .filter(|method| !method.service.starts_with("grpc."))
            .map(|method| {
                (method.service.to_owned(), method.name.to_owned(), method.rpc_kind.label())
            })
            .collect();
        assert_eq!(counted, declared);
    }

    #[test]
    fn codes_are_indexed_by_their_numbers() {
        for (number, name) in CODES.iter().enumerate() {
            let code = Code::from_i32(i32::try_from(number).unwrap());
            assert_eq!(code as usize, number);
            // Two codes are spelled differently in Go.
            let ours = format!("{code:?}").replace("Cancelled", "Canceled").replace("Ok", "OK");
            assert_eq!(ours, *name);
        }
    }

    #[test]
    fn a_call_ends_once() {
        let (_, calls) = calls();
        let mut call = begin(&calls, &[]);
        call.end(Code::NotFound);
        call.end(Code::Ok);
        drop(call);
        assert_eq!((handled(&calls, "NotFound"), handled(&calls, "OK")), (1, 0));
        assert_eq!(handled(&calls, "Canceled"), 0);
    }

    #[test]
    fn requests_are_timed_under_etcds_names() {
        let name = |service, method| Some(RequestMetrics::for_method(service, method)?.name);
        assert_eq!(name("etcdserverpb.KV", "Compact").as_deref(), Some("Compaction"));
        assert_eq!(name("etcdserverpb.Auth", "UserAdd").as_deref(), Some("AuthUserAdd"));
        assert_eq!(name("etcdserverpb.Auth", "Authenticate").as_deref(), Some("Authenticate"));
        assert_eq!(name("etcdserverpb.Maintenance", "Status"), None);
        let (clock, calls) = calls();
        let mut call = begin(&calls, &[]);
        clock.advance(Duration::from_millis(3));
        call.end(Code::Unavailable);
        let mut page = Page::default();
        calls.write_requests(&mut page);
        let text = page.into_text();
        let sum = "etcd_server_request_duration_seconds_sum{type=\"Put\",success=\"false\"} 0.003";
        assert!(text.contains(sum), "{text}");
    }

    #[test]
    fn a_dropped_call_counts_as_abandoned_by_its_caller() {
        let (clock, calls) = calls();
        drop(begin(&calls, &[]));
        let early = begin(&calls, &[("grpc-timeout", "100m")]);
        clock.advance(Duration::from_millis(99));
        drop(early);
        assert_eq!(handled(&calls, "Canceled"), 2);
        let late = begin(&calls, &[("grpc-timeout", "100m")]);
        clock.advance(Duration::from_millis(100));
        drop(late);
        assert_eq!(handled(&calls, "DeadlineExceeded"), 1);
    }

    #[test]
    fn an_unknown_method_is_not_counted() {
        let (_, calls) = calls();
        let service = calls.service("etcdserverpb.KV");
        assert!(calls.begin(service, "/etcdserverpb.KV/Nope", &HeaderMap::new()).is_none());
        let none = calls.service("a.B");
        assert!(calls.begin(none, "/a.B/Put", &HeaderMap::new()).is_none());
    }

    #[test]
    fn messages_are_counted_across_any_frame_boundaries() {
        let body = b"\0\0\0\0\x03abc\0\0\0\0\0\x01\0\0\0\x02de";
        for size in 1..=body.len() {
            let mut frames = MessageScanner::default();
            let mut sum = MessageCounts::default();
            for piece in body.chunks(size) {
                let counts = frames.scan(piece);
                sum.messages += counts.messages;
                sum.bytes += counts.bytes;
            }
            assert_eq!(sum, MessageCounts { messages: 3, bytes: 5 }, "in pieces of {size}");
        }
    }

    #[test]
    fn grpc_timeout_units_are_parsed() {
        assert_eq!(timeout(b"5S"), Some(Duration::from_secs(5)));
        assert_eq!(timeout(b"20m"), Some(Duration::from_millis(20)));
        assert_eq!(timeout(b"1H"), Some(Duration::from_secs(3_600)));
        assert_eq!(timeout(b"99999999H"), Some(Duration::from_nanos(u64::MAX)));
        for bad in [&b""[..], b"5", b"S", b"-1S", b"5x"] {
            assert_eq!(timeout(bad), None);
        }
    }
}
