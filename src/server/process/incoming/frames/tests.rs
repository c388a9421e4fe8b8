//! Tests of the filter together with the HTTP/2 library.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use http::{Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::held::{CONTINUATION, filler};
use super::*;
use crate::process::incoming::authority::{FROM, HUFFMAN, INDEXED, INSERTED, NEWEST};
use crate::process::incoming::huffman;
use crate::process::transport::MAX_HEADER_LIST_BYTES;
use holdfast_base::fuzz::mutations_in;
use holdfast_grpc::request_head::MAX_METADATA_BYTES;

/// A client that sends these pieces, and then either closes the connection or waits for ever. Writes to it
/// are discarded. An empty piece is a pause.
#[derive(Clone)]
struct Pieces {
    left: Arc<Mutex<VecDeque<Vec<u8>>>>,
    closes: bool,
}

impl Pieces {
    fn new(bytes: &[u8], piece: usize, closes: bool) -> Pieces {
        let pieces = bytes.chunks(piece).map(<[u8]>::to_vec).collect();
        Pieces { left: Arc::new(Mutex::new(pieces)), closes }
    }

    /// The preface and `frames`, with a pause before each frame. So a call is served before a later frame can end the
    /// connection, at which the library drops the calls that still wait.
    fn paced(frames: &[u8]) -> Pieces {
        let mut pieces = VecDeque::from([connection(&[])]);
        pieces.extend(split(frames).flat_map(|frame| [Vec::new(), frame.to_vec()]));
        Pieces { left: Arc::new(Mutex::new(pieces)), closes: false }
    }

    fn are_sent(&self) -> bool {
        self.left.lock().unwrap().is_empty()
    }
}

impl AsyncRead for Pieces {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut left = self.left.lock().unwrap();
        let Some(mut piece) = left.pop_front() else {
            return if self.closes { Poll::Ready(Ok(())) } else { Poll::Pending };
        };
        if piece.is_empty() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let rest = piece.split_off(piece.len().min(buffer.remaining()));
        buffer.put_slice(&piece);
        if !rest.is_empty() {
            left.push_front(rest);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pieces {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The frames in `bytes`. The last one may be incomplete.
fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let &[high, middle, low] = bytes.first_chunk()?;
        let length = HEAD_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize;
        let frame;
        (frame, bytes) = bytes.split_at(length.min(bytes.len()));
        Some(frame)
    })
}

/// The preface, and a call with each of these HEADERS payloads and flags.
fn connection(calls: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
    for (number, (flags, payload)) in (0..).zip(calls) {
        // It also ends the stream.
        bytes.extend(frame(HEADERS, flags | 1, 2 * number + 1, payload));
    }
    bytes
}

/// The calls that the library serves when `bytes` arrive in pieces of this length.
async fn served(bytes: &[u8], piece: usize) -> Vec<Request<()>> {
    let pieces = Pieces::new(bytes, piece, false);
    served_on(FrameFilter::new(pieces.clone()), &pieces).await
}

/// The calls that the library serves on `stream`, which reads `pieces`. Each has its stream id as an extension.
async fn served_on(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    pieces: &Pieces,
) -> Vec<Request<()>> {
    let mut builder = h2::server::Builder::new();
    builder.max_header_list_size(MAX_HEADER_LIST_BYTES);
    let mut connection = builder.handshake::<_, &[u8]>(stream).await.unwrap();
    let mut calls = Vec::new();
    loop {
        match futures::poll!(std::pin::pin!(connection.accept())) {
            Poll::Ready(Some(Ok((mut call, mut answer)))) => {
                call.extensions_mut().insert(answer.stream_id().as_u32());
                // The client may have reset the stream.
                _ = answer.send_response(Response::new(()), true);
                calls.push(call.map(drop));
            }
            Poll::Pending if !pieces.are_sent() => {}
            Poll::Ready(_) | Poll::Pending => return calls,
        }
    }
}

/// The `:authority` of each call that is served, empty where there is none.
async fn authorities(calls: &[Vec<u8>]) -> Vec<String> {
    let calls: Vec<_> = calls.iter().map(|block| (END_HEADERS, block.clone())).collect();
    let served = served(&connection(&calls), usize::MAX).await;
    served.iter().map(authority).collect()
}

fn authority(call: &Request<()>) -> String {
    call.uri().authority().map(|authority| authority.to_string()).unwrap_or_default()
}

/// `:method`, `:scheme` and `:path` from the static table.
const CALL: [u8; 3] = [0x83, 0x86, 0x84];

fn plain(text: &[u8]) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text].concat()
}

fn huffman_coded(text: &str) -> Vec<u8> {
    let code = huffman::encode(text);
    [&[HUFFMAN | u8::try_from(code.len()).unwrap()], &code[..]].concat()
}

const ENDPOINTS: &str = "127.0.0.1:2379,127.0.0.1:22379";
const INITIALLY: &str = "#initially=[127.0.0.1:2379;127.0.0.1:22379]";

#[tokio::test]
async fn a_call_is_served_whatever_its_authority() {
    let values: [&[u8]; 9] = [
        ENDPOINTS.as_bytes(),
        INITIALLY.as_bytes(),
        b"127.0.0.1:2379%2C127.0.0.1:22379",
        b"http://127.0.0.1:2379",
        b"/run/etcd.sock",
        b"a b",
        b"@",
        "h\u{e4}ns".as_bytes(),
        b"\0\xff",
    ];
    for value in values {
        let replaced: String = value
            .iter()
            .map(|byte| *byte as char)
            .map(
                |letter| if letter.is_ascii_alphanumeric() || letter == '.' { letter } else { '-' },
            )
            .collect();
        // With the name from the static table or spelled out, in each kind of literal.
        for name in [&[0x41][..], &[0x01], &[0x11], b"\x40\x0a:authority", b"\0\x0a:authority"] {
            let first = [&CALL, name, &plain(value)].concat();
            let mut calls = vec![first];
            if name[0] & INSERTED != 0 {
                calls.push([&CALL[..], &[INDEXED | NEWEST as u8]].concat());
            }
            let expected = vec![replaced.clone(); calls.len()];
            assert_eq!(authorities(&calls).await, expected, "{name:x?} {value:?}");
        }
    }
}

#[tokio::test]
async fn a_huffman_coded_authority_is_replaced_by_plain_text_of_equal_length() {
    for (text, replaced) in
        [(ENDPOINTS, "127.0.0.1-2379-127.0.0"), (INITIALLY, "-initially--127.0.0.1-2379-127.0.0")]
    {
        let name = [&[0x40], &huffman_coded(":authority")[..]].concat();
        for name in [&[0x41][..], &name] {
            let first = [&CALL, name, &huffman_coded(text)].concat();
            let second = [&CALL[..], &[INDEXED | NEWEST as u8]].concat();
            assert_eq!(authorities(&[first, second]).await, [replaced, replaced]);
        }
    }
}

#[tokio::test]
async fn a_valid_authority_stays() {
    for text in ["127.0.0.1:2379", "[::1]:2379", "etcd-0.etcd", "user@host"] {
        for value in [plain(text.as_bytes()), huffman_coded(text)] {
            assert_eq!(authorities(&[[&CALL[..], &[0x41], &value].concat()]).await, [text]);
        }
    }
}

#[tokio::test]
async fn a_call_may_have_an_empty_authority_or_none() {
    let literal = b"\0\x0a:authority\0";
    for field in [&[][..], &[0x81], &[0x01, 0], &[0x11, HUFFMAN], literal] {
        for call in [[&CALL, field].concat(), [field, &CALL].concat()] {
            assert_eq!(authorities(&[call.clone(), call]).await, ["", ""], "{field:x?}");
        }
    }
}

/// As gRPC's C core sends it.
#[tokio::test]
async fn an_empty_authority_may_enter_the_table() {
    let with = |fields: &[&[u8]]| (END_HEADERS, fields.concat());
    let calls = [
        with(&[b"\x40\x05:path\x02/a\x40\x0a:authority\0\x83\x86\x40\x01k\x01v"]),
        with(&[&[INDEXED | 64, INDEXED | 63, 0x83, 0x86, INDEXED | 62]]),
        with(&[&[INDEXED | 64, INDEXED | 63, 0x83, 0x86], b"\x40\x01k\x01w"]),
        with(&[&[INDEXED | 65, INDEXED | 64, 0x83, 0x86, INDEXED | 62, INDEXED | 63]]),
    ];
    let served = served(&connection(&calls), usize::MAX).await;
    let values = |call: &Request<()>| {
        call.headers()
            .get_all("k")
            .iter()
            .map(|it| it.to_str().unwrap().to_owned())
            .collect::<String>()
    };
    assert!(served.iter().all(|call| call.uri().path() == "/a" && authority(call).is_empty()));
    assert_eq!(served.iter().map(values).collect::<Vec<_>>(), ["v", "v", "w", "wv"]);
}

#[tokio::test]
async fn frames_may_be_padded_and_arrive_in_pieces() {
    let block = [&CALL[..], &[0x41], &plain(ENDPOINTS.as_bytes())].concat();
    let indexed = [&CALL[..], &[INDEXED | NEWEST as u8]].concat();
    let weight = [0, 0, 0, 0, 15];
    let calls = [
        (END_HEADERS, block.clone()),
        (END_HEADERS | PADDED, [&[3], &indexed[..], &[0; 3]].concat()),
        (END_HEADERS | PRIORITY, [&weight, &indexed[..]].concat()),
        (END_HEADERS | PADDED | PRIORITY, [&[2], &weight[..], &block, &[0; 2]].concat()),
    ];
    let bytes = connection(&calls);
    for piece in 1..=bytes.len() {
        let served = served(&bytes, piece).await;
        let authorities: Vec<_> = served.iter().map(authority).collect();
        assert_eq!(authorities, ["127.0.0.1-2379-127.0.0.1-22379"; 4], "in pieces of {piece}");
    }
}

#[tokio::test]
async fn fields_may_continue_in_another_frame() {
    let first = [&CALL[..], &[0x41], &plain(ENDPOINTS.as_bytes()), b"\x40\x01k"].concat();
    let mut bytes = connection(&[(0, first)]);
    bytes.extend(frame(CONTINUATION, END_HEADERS, 1, b"\x01v"));
    let served = served(&bytes, usize::MAX).await;
    assert_eq!(authority(&served[0]), "127.0.0.1-2379-127.0.0.1-22379");
    assert_eq!(served[0].headers()["k"], "v");
}

/// The frames of a call whose `block` continues in another frame at each of the `cuts`.
fn continued(stream: u32, block: &[u8], mut cuts: Vec<usize>) -> Vec<u8> {
    cuts.extend([0, block.len()]);
    cuts.sort_unstable();
    let frames = cuts.windows(2).enumerate().map(|(number, part)| {
        let (kind, end_stream) = if number == 0 { (HEADERS, 1) } else { (CONTINUATION, 0) };
        let end_headers = if number + 2 == cuts.len() { END_HEADERS } else { 0 };
        frame(kind, end_stream | end_headers, stream, &block[part[0]..part[1]])
    });
    frames.flatten().collect()
}

#[tokio::test]
async fn an_authority_is_replaced_wherever_its_block_is_split() {
    let invalid = [&[0x41], &plain(b"a b")[..]].concat();
    for (field, expected) in
        [(&[0x81][..], ""), (&[0x01, 0], ""), (&[0x41, 0], ""), (&invalid, "a-b")]
    {
        let block = [field, &CALL, b"\0\x01k\x01v"].concat();
        for cut in 0..=block.len() {
            let bytes = [connection(&[]), continued(1, &block, vec![cut, cut])].concat();
            for piece in [1, 11, usize::MAX] {
                let found: Vec<_> = served(&bytes, piece).await.iter().map(authority).collect();
                assert_eq!(found, [expected], "{field:x?} cut at {cut}, in pieces of {piece}");
            }
        }
    }
}

#[tokio::test]
async fn the_calls_behind_a_huge_block_are_served_with_the_clients_table() {
    let field = |first: u8, bytes| [&[first, 1, b'v'][..], &filler(bytes)].concat();
    for (huge, table) in [
        (field(0, 20 << 20), &["b", "a"][..]),
        (field(0, 1_000).repeat(6_000), &["b", "a"]),
        (field(INSERTED, 100_000).repeat(60), &["b"]),
    ] {
        let block = [&CALL[..], b"\x40\x01k\x01a", &huge, b"\x40\x01k\x01b"].concat();
        let cuts = (1..block.len()).step_by(MAX_PAYLOAD_BYTES).collect();
        let mut bytes = [connection(&[]), continued(1, &block, cuts)].concat();
        for entry in 0..table.len() {
            let block = [&CALL[..], &[INDEXED | (NEWEST + entry) as u8]].concat();
            bytes.extend(continued(3 + 2 * entry as u32, &block, Vec::new()));
        }
        let served = served(&bytes, 10_007).await;
        let size: usize = served[0].headers().values().map(|value| value.len()).sum();
        assert!(size > MAX_METADATA_BYTES, "the call will be refused");
        let values: Vec<_> = served[1..].iter().map(|call| call.headers()["k"].clone()).collect();
        assert_eq!(values, table);
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_that_is_interrupted_or_has_no_end_closes_the_connection() {
    let endless = frame(CONTINUATION, 0, 1, &[INDEXED | FROM; MAX_PAYLOAD_BYTES]).repeat(257);
    for rest in [frame(CONTINUATION, END_HEADERS, 3, &[]), frame(SETTINGS, 0, 0, &[]), endless] {
        let pieces =
            Pieces::new(&[connection(&[(0, CALL.to_vec())]), rest].concat(), 10_007, false);
        let mut connection = h2::server::handshake(FrameFilter::new(pieces)).await.unwrap();
        // The filter yields while it reads a long block.
        let accepted = tokio::time::timeout(Duration::from_secs(60), connection.accept()).await;
        let Ok(Some(Err(error))) = accepted else { panic!("the connection continues") };
        assert_eq!(error.reason(), Some(h2::Reason::PROTOCOL_ERROR));
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_times_out_only_before_it_has_shown_its_protocol() {
    for (sent, times_out) in
        [(&b""[..], true), (&PREFACE[..9], true), (PREFACE, false), (b"G", false)]
    {
        let (mut stream, mut all) = (FrameFilter::new(Pieces::new(sent, 1, false)), Vec::new());
        let ended = tokio::time::timeout(2 * PREFACE_TIMEOUT, stream.read_to_end(&mut all)).await;
        let error = ended.ok().map(|read| read.unwrap_err().kind());
        assert_eq!(error, times_out.then_some(io::ErrorKind::TimedOut), "{sent:?}");
    }
}

/// Encodes fields as clients do, with a table of 4,096 bytes.
#[derive(Default)]
struct Encoder {
    table: VecDeque<(String, String)>,
}

impl Encoder {
    fn field(&mut self, name: &str, value: &str, is_huffman: bool) -> Vec<u8> {
        let field = (name.to_owned(), value.to_owned());
        if let Some(at) = self.table.iter().position(|known| *known == field) {
            let index = NEWEST + at;
            return match index.checked_sub(127) {
                None => vec![INDEXED | index as u8],
                Some(rest) => vec![0xff, u8::try_from(rest).unwrap()],
            };
        }
        self.table.push_front(field);
        let room = |(name, value): &(String, String)| name.len() + value.len() + 32;
        while self.table.iter().map(room).sum::<usize>() > 4_096 {
            self.table.pop_back();
        }
        let text =
            |text: &str| if is_huffman { huffman_coded(text) } else { plain(text.as_bytes()) };
        [&[INSERTED], &text(name)[..], &text(value)].concat()
    }
}

#[tokio::test]
async fn the_dynamic_tables_of_client_and_library_stay_in_sync() {
    let seed = holdfast_base::fuzz::first_seed();
    let mut random = StdRng::seed_from_u64(seed);
    let mut encoder = Encoder::default();
    let (mut bytes, mut sent) = (connection(&[]), Vec::new());
    for number in 0..2_000 {
        let path = format!("/{}", random.random_range(0..20));
        let authority = ["", ENDPOINTS, INITIALLY, "a:1"][random.random_range(0..4)];
        let value = "x".repeat(random.random_range(0..90));
        // Huffman coding does not shorten an empty string, so no client uses it there.
        let is_huffman = !authority.is_empty() && random.random();
        let block = [
            encoder.field(":path", &path, random.random()),
            encoder.field(":authority", authority, is_huffman),
            vec![0x83, 0x86],
            encoder.field("k", &value, random.random()),
        ]
        .concat();
        let cuts = (0..random.random_range(0..3)).map(|_| random.random_range(0..=block.len()));
        bytes.extend(continued(2 * number + 1, &block, cuts.collect()));
        sent.push((path, value));
    }
    let served = served(&bytes, random.random_range(1..5_000)).await;
    let received: Vec<_> = served
        .iter()
        .map(|call| {
            (call.uri().path().to_owned(), call.headers()["k"].to_str().unwrap().to_owned())
        })
        .collect();
    assert!(
        received == sent,
        "HOLDFAST_FUZZ_SEED={seed}: {} of {} calls",
        received.len(),
        sent.len()
    );
}

/// What the library receives when `bytes` arrive in pieces of this length.
async fn passed(bytes: &[u8], piece: usize) -> Vec<u8> {
    let mut all = Vec::new();
    FrameFilter::new(Pieces::new(bytes, piece, true)).read_to_end(&mut all).await.unwrap();
    all
}

#[tokio::test]
async fn unrecognised_bytes_pass_through() {
    let http1 = b"GET /health HTTP/1.1\r\nhost: a,b\r\n\r\n";
    // Cut off in the head of a frame, and with a length that the library refuses.
    let cut = connection(&[(END_HEADERS, [&CALL[..], &[0x41], &plain(b"a,b")].concat())]);
    let long =
        [PREFACE, &frame(HEADERS, END_HEADERS, 1, &vec![0x81; MAX_PAYLOAD_BYTES + 1])].concat();
    for bytes in [&http1[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\rx", &cut[..40], &long] {
        for piece in [1, 7, usize::MAX] {
            assert!(passed(bytes, piece).await == bytes, "in pieces of {piece}: {bytes:x?}");
        }
    }
}

/// Checks the properties of the filter on any bytes behind the preface: its output does not
/// depend on how they arrive, and it does not change a call that the library serves without it.
pub(crate) fn check_hpack(frames: &[u8]) {
    futures::executor::block_on(async {
        let bytes = [&connection(&[]), frames].concat();
        let whole = passed(&bytes, usize::MAX).await;
        assert_eq!(passed(&bytes, 1 + frames.len() % 13).await, whole);

        // The library accepts a size update at the start of any CONTINUATION frame, but not in a joined block.
        let may_resize = |head: &[u8]| head[3] == 9 && head[HEAD_BYTES] & 0xe0 == 0x20;
        if frames.windows(HEAD_BYTES + 1).any(may_resize) {
            return;
        }
        let pieces = Pieces::paced(frames);
        let unfiltered = served_on(pieces.clone(), &pieces).await;
        let pieces = Pieces::paced(frames);
        let filtered = served_on(FrameFilter::new(pieces.clone()), &pieces).await;
        // After a block that the library refuses, its table may differ with the filter.
        let pairs = unfiltered.iter().zip(block_ids(frames));
        let before_a_refusal = pairs.take_while(|(call, id)| call.extensions().get() == Some(id));
        for (number, (call, _)) in before_a_refusal.enumerate() {
            let same = filtered.get(number).expect("the call is served with the filter, too");
            assert_eq!((same.uri(), same.headers()), (call.uri(), call.headers()));
        }
    });
}

/// The stream ids of the HEADERS frames, up to the first id that several frames have.
fn block_ids(frames: &[u8]) -> Vec<u32> {
    let id = |frame: &[u8]| match *frame {
        [_, _, _, HEADERS, _, a, b, c, d, ..] => Some(stream_id([a, b, c, d])),
        _ => None,
    };
    let ids: Vec<_> = split(frames).filter_map(id).collect();
    let unique = ids.iter().take_while(|id| ids.iter().filter(|other| other == id).count() == 1);
    unique.copied().collect()
}

#[test]
fn fuzzed_frames_pass_the_filter_without_harm() {
    let valid = ["", ENDPOINTS, "a:1"].map(|authority| {
        let mut encoder = Encoder::default();
        let calls = (0..3).flat_map(|number| {
            let authority = encoder.field(":authority", authority, !authority.is_empty());
            let block = [&CALL[..], &authority, &encoder.field("k", "v", false)].concat();
            continued(2 * number + 1, &block, (0..number as usize).map(|cut| 4 * cut).collect())
        });
        calls.collect()
    });
    mutations_in(1_000, &valid, |frames, _| check_hpack(frames));
}

/// Without the filter, the library refuses the second block before it notices that the stream id has fallen.
#[test]
fn a_call_is_served_before_a_repaired_block_ends_the_connection() {
    let late_authority = [&CALL[..], b"\0\x01k\x01v\x81"].concat();
    let calls = [(5, &CALL[..]), (3, &late_authority), (7, &CALL)];
    let frames = calls.map(|(stream, block)| continued(stream, block, Vec::new())).concat();
    check_hpack(&frames);
    let pieces = Pieces::paced(&frames);
    let served = futures::executor::block_on(served_on(FrameFilter::new(pieces.clone()), &pieces));
    assert_eq!(served.len(), 1);
}

/// RFC 7541, section 4.2, allows it only at the beginning.
#[test]
fn a_size_update_at_the_end_of_a_continued_block_is_refused() {
    // Three calls. The last byte of the third is missing.
    let calls = b"\x00\x00\x16\x01\x05\x00\x00\x00\x01\x83\x86\x84\x40\x88\xb8\x3b\x53\x39\xec\x32\
        \x7d\x7f\x83\x1d\xc0\xff\x40\x01\x6b\x01\x76\x00\x00\x00\x01\x01\x00\x00\x00\x03\
        \x00\x00\x05\x09\x04\x00\x00\x00\x03\x83\x86\x84\xbf\xbe\x00\x00\x00\x01\x01\x00\
        \x00\x00\x05\x00\x00\x04\x09\x00\x00\x00\x00\x05\x83\x86\x84\xbf\x00\x00\x01\x09\
        \x35\x00\x00\x00\x05";
    // The refusal ends the connection, and the library drops the calls that still wait.
    for (last, expected) in [(0xbe, 3), (0x30, 0)] {
        let frames = [&calls[..], &[last]].concat();
        check_hpack(&frames);
        let bytes = [connection(&[]), frames].concat();
        assert_eq!(futures::executor::block_on(served(&bytes, usize::MAX)).len(), expected);
    }
}

#[tokio::test]
async fn a_burst_of_calls_is_started_in_many_steps() {
    const CALLS: usize = 2_000;
    let burst = connection(&vec![(END_HEADERS, CALL.to_vec()); CALLS]);
    for is_throttled in [false, true] {
        let filter = FrameFilter::new(Pieces::new(&burst, 1_000, false));
        let backlog = filter.backlog.clone();
        let mut server = h2::server::handshake(filter).await.unwrap();
        let mut calls = Vec::new();
        let steps = std::future::poll_fn(|context| {
            let earlier = calls.len();
            backlog.before_reads(is_throttled);
            // hyper has the same loop.
            while let Poll::Ready(call) = server.poll_accept(context) {
                calls.push(call.unwrap().unwrap());
            }
            let started = calls.len() - earlier;
            assert!(started <= CALLS / 8, "one step has started {started} calls");
            if calls.len() == CALLS { Poll::Ready(()) } else { Poll::Pending }
        });
        steps.await;
    }
}
