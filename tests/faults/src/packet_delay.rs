//! Delays Ethernet frames, as a link of some [`Shape`] would.
//!
//! The target kernel has no `netem`. During the fault, packet filters redirect traffic between
//! members to a tap device in the bridge, and a thread writes each frame back to that device when
//! it is due. Address learning is off for the device, so other traffic is unaffected.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::fmt;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use holdfast_e2e::shell::run;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// The device, in the network namespace of the run.
pub const DEVICE: &str = "late";

/// The one-way delay.
const DELAY_MS: Range<u64> = 20..80;
/// The minimum delay.
pub const MIN_DELAY: Duration = Duration::from_millis(DELAY_MS.start);
/// How long a link keeps its delay before a new one is drawn. If it were drawn per frame, a busy
/// link would always have the maximum delay.
const REDRAW_INTERVAL: Duration = Duration::from_millis(50);
/// The fractions of frames that are duplicated, and that may overtake earlier ones.
const DUPLICATE_RATE: f64 = 0.01;
const REORDER_RATE: f64 = 0.04;

/// The limit of queued frames; further ones are dropped, as in any switch.
const MAX_QUEUED_FRAMES: usize = 20_000;
/// A narrow connection drops frames that would wait for longer.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(500);
/// Where they are in a frame with an IPv4 header without options.
const ADDRESSES_AND_PORTS: Range<usize> = 26..38;
/// Larger than any frame: the kernel splits large segments for a device without offloads.
const FRAME_BYTES: usize = 4096;

const TUN: &str = "/dev/net/tun";
const TUNSETIFF: Opcode = opcode::write::<i32>(b'T', 202);
/// `IFF_TAP | IFF_NO_PI`: Ethernet frames without a packet information header.
const TAP: u16 = 0x0002 | 0x1000;

/// What the links do with frames.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// The delay varies, and some frames are duplicated or reordered.
    Erratic {
        seed: u64,
    },
    Distant {
        one_way: Duration,
    },
    /// The rate is that of each connection, as behind a router with fair queueing.
    Narrow {
        bytes_per_second: u32,
    },
}

/// Frame statistics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub delayed: u64,
    pub duplicated: u64,
    /// Frames that overtake an earlier one on the same link.
    pub reordered: u64,
    pub lost: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { delayed, duplicated, reordered, lost } = self;
        write!(
            f,
            "{delayed} frames delayed, {duplicated} duplicated, {reordered} reordered, {lost} lost"
        )
    }
}

/// The tap device and its thread. Dropping this delivers all held frames at once and removes both.
#[derive(Debug)]
pub struct Relay {
    stop: Arc<AtomicBool>,
    counts: Arc<Mutex<Counts>>,
    thread: Option<JoinHandle<()>>,
}

impl Relay {
    /// Makes the device a port of `bridge`. Nothing is sent to it yet.
    ///
    /// # Errors
    ///
    /// If the kernel has no such devices.
    pub fn start(bridge: &str, shape: Shape) -> Result<Relay, String> {
        let tap = open().map_err(|e| format!("{TUN}: {e}"))?;
        // A bridge adopts the lowest MAC address of its ports. Use a high one, so that the bridge's
        // address does not change while clients are connected.
        run("ip", &["link", "set", DEVICE, "address", "fe:ff:ff:ff:ff:ff", "master", bridge])?;
        let port = "learning off flood off mcast_flood off bcast_flood off";
        let port: Vec<&str> = port.split(' ').collect();
        run("ip", &[&["link", "set", DEVICE, "type", "bridge_slave"], &port[..]].concat())?;
        run("ip", &["link", "set", DEVICE, "up"])?;
        let stop: Arc<AtomicBool> = Arc::default();
        let counts: Arc<Mutex<Counts>> = Arc::default();
        let thread = std::thread::spawn({
            let (stop, counts) = (stop.clone(), counts.clone());
            move || relay(tap, Links::new(shape), &stop, &counts)
        });
        Ok(Relay { stop, counts, thread: Some(thread) })
    }

    pub fn counts(&self) -> Counts {
        *self.counts.lock().expect("not poisoned")
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Whether this machine can delay frames.
pub fn is_supported() -> bool {
    Path::new(TUN).exists()
}

#[repr(C)]
struct IfReq {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}

fn open() -> std::io::Result<File> {
    let nonblocking = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).expect("a small flag");
    let tap = File::options().read(true).write(true).custom_flags(nonblocking).open(TUN)?;
    let mut request = IfReq { name: [0; 16], flags: TAP, rest: [0; 22] };
    request.name[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    // SAFETY: TUNSETIFF reads a `struct ifreq`, which has this layout and size, and keeps no pointer.
    unsafe { ioctl(&tap, Setter::<TUNSETIFF, IfReq>::new(request))? };
    Ok(tap)
}

fn relay(mut tap: File, mut links: Links, stop: &AtomicBool, counts: &Mutex<Counts>) {
    let mut buffer = [0; FRAME_BYTES];
    while !stop.load(Ordering::SeqCst) {
        let now = Instant::now();
        let wait = links.next_due().map_or(MIN_DELAY, |due| due.saturating_duration_since(now));
        let wait = wait.min(MIN_DELAY);
        let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(wait.subsec_nanos()) };
        // `poll` returns early when a frame arrives. Any error recurs in the read below.
        let _ = poll(&mut [PollFd::new(&tap, PollFlags::IN)], Some(&timeout));
        loop {
            match tap.read(&mut buffer) {
                Ok(length) => links.enqueue(&buffer[..length], Instant::now()),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                // There is nothing more, or the device is not up yet.
                Err(_) => break,
            }
        }
        while let Some(frame) = links.pop_due(Instant::now()) {
            // A frame that the bridge rejects is dropped.
            let _ = tap.write(&frame);
        }
        *counts.lock().expect("not poisoned") = links.counts;
    }
    while let Some(Reverse(held)) = links.held.pop() {
        let _ = tap.write(&held.frame);
    }
}

/// Ordered by when it is due.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuedFrame {
    due: Instant,
    number: u64,
    frame: Vec<u8>,
}

#[derive(Debug)]
struct Link {
    delay: Duration,
    drawn_at: Instant,
    /// When the link's newest in-order frame is due.
    last_due: Instant,
}

/// The held frames of all links. A link is a pair of source and destination MAC addresses.
#[derive(Debug)]
struct Links {
    shape: Shape,
    random: StdRng,
    /// For each narrow connection: when it has carried all its frames.
    free_at: HashMap<Vec<u8>, Instant>,
    held: BinaryHeap<Reverse<QueuedFrame>>,
    links: HashMap<[u8; 12], Link>,
    number: u64,
    counts: Counts,
}

impl Links {
    fn new(shape: Shape) -> Links {
        let seed = if let Shape::Erratic { seed } = shape { seed } else { 0 };
        Links {
            shape,
            free_at: HashMap::new(),
            random: StdRng::seed_from_u64(seed),
            held: BinaryHeap::new(),
            links: HashMap::new(),
            number: 0,
            counts: Counts::default(),
        }
    }

    /// Queues a frame that arrived at `now`, and decides when it is due.
    fn enqueue(&mut self, frame: &[u8], now: Instant) {
        // Only the members' IPv4 traffic is redirected here; anything else comes from the device
        // itself.
        let (Some(addresses), Some([0x08, 0x00])) = (frame.first_chunk::<12>(), frame.get(12..14))
        else {
            return;
        };
        if self.held.len() >= MAX_QUEUED_FRAMES {
            self.counts.lost += 1;
            return;
        }
        self.counts.delayed += 1;
        match self.shape {
            Shape::Erratic { .. } => self.hold_erratically(addresses, frame, now),
            Shape::Distant { one_way } => self.hold(frame, now + one_way),
            Shape::Narrow { bytes_per_second } => {
                let connection = frame.get(ADDRESSES_AND_PORTS).unwrap_or_default();
                let free_at = self.free_at.entry(connection.to_vec()).or_insert(now);
                let length = u32::try_from(frame.len()).expect("a frame is small");
                let due = now.max(*free_at) + Duration::from_secs(1) * length / bytes_per_second;
                if due - now > MAX_QUEUE_TIME {
                    self.counts.lost += 1;
                    return;
                }
                *free_at = due;
                self.hold(frame, due);
            }
        }
    }

    fn hold_erratically(&mut self, addresses: &[u8; 12], frame: &[u8], now: Instant) {
        let random = &mut self.random;
        let draw = |random: &mut StdRng| Duration::from_millis(random.random_range(DELAY_MS));
        let link = self.links.entry(*addresses).or_insert_with(|| Link {
            delay: draw(random),
            drawn_at: now,
            last_due: now,
        });
        if now.saturating_duration_since(link.drawn_at) >= REDRAW_INTERVAL {
            (link.delay, link.drawn_at) = (draw(random), now);
        }
        let due = if random.random_bool(REORDER_RATE) {
            self.counts.reordered += u64::from(now + MIN_DELAY < link.last_due);
            now + MIN_DELAY
        } else {
            link.last_due = link.last_due.max(now + link.delay);
            link.last_due
        };
        let duplicate_due = random.random_bool(DUPLICATE_RATE).then(|| due + draw(random) / 2);
        self.counts.duplicated += u64::from(duplicate_due.is_some());
        for due in [Some(due), duplicate_due].into_iter().flatten() {
            self.hold(frame, due);
        }
    }

    fn hold(&mut self, frame: &[u8], due: Instant) {
        self.number += 1;
        self.held.push(Reverse(QueuedFrame { due, number: self.number, frame: frame.to_vec() }));
    }

    fn next_due(&self) -> Option<Instant> {
        self.held.peek().map(|Reverse(held)| held.due)
    }

    /// The next frame that is due by now.
    fn pop_due(&mut self, now: Instant) -> Option<Vec<u8>> {
        if self.next_due()? > now {
            return None;
        }
        self.held.pop().map(|Reverse(held)| held.frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERRATIC: Shape = Shape::Erratic { seed: 7 };

    /// A frame of link `link` with this number in it.
    fn frame(link: u8, number: u16) -> Vec<u8> {
        let mut frame = vec![link; 12];
        frame.extend([0x08, 0x00]);
        frame.extend(number.to_be_bytes());
        frame
    }

    #[test]
    fn frames_are_delayed_duplicated_and_reordered() {
        let began = Instant::now();
        let mut links = Links::new(ERRATIC);
        let (mut arrived, mut now) = (Vec::new(), began);
        for n in 0..1100_u16 {
            now = began + Duration::from_millis(u64::from(n));
            if n < 1000 {
                links.enqueue(&frame(1, n), now);
            }
            while let Some(frame) = links.pop_due(now) {
                let sent = u16::from_be_bytes([frame[14], frame[15]]);
                assert!(n >= sent + 20, "{sent} arrives at {n}");
                arrived.push(sent);
            }
        }
        while let Some(frame) = links.pop_due(now + Duration::from_secs(1)) {
            arrived.push(u16::from_be_bytes([frame[14], frame[15]]));
        }
        let Counts { delayed, duplicated, reordered, lost } = links.counts;
        assert_eq!((delayed, lost), (1000, 0));
        assert_eq!(arrived.len() as u64, delayed + duplicated);
        assert!(
            (3..30).contains(&duplicated) && (10..60).contains(&reordered),
            "{:?}",
            links.counts
        );
        let backwards = arrived.windows(2).filter(|w| w[1] < w[0]).count();
        assert!(backwards >= 10, "{backwards} of {arrived:?}");
        arrived.sort_unstable();
        arrived.dedup();
        assert_eq!(arrived.len(), 1000, "none is missing");
    }

    #[test]
    fn a_full_queue_drops_frames() {
        let now = Instant::now();
        let mut links = Links::new(ERRATIC);
        for _ in 0..MAX_QUEUED_FRAMES + 100 {
            links.enqueue(&frame(1, 0), now);
        }
        assert!(
            links.held.len() <= MAX_QUEUED_FRAMES + 1 && links.counts.lost >= 100,
            "{:?}",
            links.counts
        );
    }

    #[test]
    fn frames_other_than_ipv4_are_ignored() {
        let mut links = Links::new(ERRATIC);
        links.enqueue(&[0xff; 60], Instant::now());
        links.enqueue(&[8], Instant::now());
        assert!(links.next_due().is_none());
    }
}
