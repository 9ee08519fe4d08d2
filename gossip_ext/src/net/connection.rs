//! The state of one framed connection, shared by its tasks, its endpoint and the fan-out sets that contain it.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh::endpoint::{Connection, SendDatagramError};
use tokio::sync::Notify;

use crate::net::flight::Flight;
use crate::net::paths;
use crate::net::quic::Profile;
use crate::net::receive_window::ReceiveWindow;
use crate::runtime::counters::{Counter, Counters};
use crate::runtime::inbox::{Inbox, InboxShare, Item};
use crate::runtime::lock;
use crate::runtime::writers::{self, Writer};
use crate::wire::close::{self, Close, CloseInfo};
use crate::wire::outbox::{Outbox, Push, SharedFrames};
use crate::wire::silence::Silence;
use crate::wire::window::FILE_WINDOW_BYTES;

/// How long a close waits for the peer's QUIC to acknowledge the contents of the `CALLS` lane. A LAN needs 1 ms and a
/// distant relay 300 ms. A peer that does not read must not keep the connection open for longer.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of queueing frames on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendOutcome {
    /// The frames were queued.
    Queued,
    /// The lane is full.
    Full,
    /// The connection has ended or is ending.
    Gone,
}

/// The local result of sending a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatagramOutcome {
    /// QUIC accepted the datagram and will send it once.
    Accepted,
    /// QUIC's datagram buffer is full. Sending anyway would silently drop the oldest datagram.
    Full,
    /// The datagram exceeds the size limit of the connection's path.
    TooLarge,
    /// The peer accepts no datagrams.
    Unsupported,
    /// The connection has ended or is ending.
    Gone,
}

/// One `alkhub/1` connection, which carries frames on a single stream.
#[derive(Debug)]
pub struct Link {
    /// The connection's id, unique within its endpoint.
    pub id: u64,
    /// The number of the socket that carries the connection.
    pub socket: u64,
    /// The peer's NodeId.
    pub peer: PublicKey,
    /// Whether the peer dialled.
    pub incoming: bool,
    /// The underlying QUIC connection.
    pub quic: Connection,
    /// The profile that the dialler chose.
    pub profile: Profile,
    /// The connection's share of the inbox.
    pub inbox: Arc<InboxShare>,
    /// Whether received frames are only counted and then dropped, for benchmarks.
    pub count_only: AtomicBool,
    /// Whether the peer tolerates any number of small unread writes, so that writes are never delayed.
    pub skip_write_throttle: AtomicBool,
    /// Whether shared frames are sent in bundles (`wire/bundle.rs`).
    pub sends_bundles: AtomicBool,
    /// Whether the peer may send bundles.
    pub reads_bundles: AtomicBool,
    /// Whether the peer may send compressed uploads (`wire/upload.rs`).
    pub reads_uploads: AtomicBool,
    /// The bytes that have arrived of a frame that is not complete yet.
    pub partial_bytes: AtomicUsize,
    /// The largest payload that the peer may send.
    pub receive_limit: AtomicUsize,
    /// QUIC's receive window for the connection.
    pub receive_window: ReceiveWindow,
    /// The number of frames read.
    pub frames_in: Counter,
    /// The number of frames handed to QUIC.
    pub frames_out: Counter,
    /// The highest count of congestion events seen so far (see `stats.rs`).
    pub congestion: AtomicU64,
    /// The send window and the progress of the stream.
    pub flight: Arc<Flight>,
    /// How often the writer has been told to wait for a turn; 0 unless it is in the queue (`turns.rs`).
    pub refusals: AtomicU8,
    outbox: Mutex<Outbox>,
    written: Notify,
    dirty: AtomicBool,
    gone: AtomicBool,
    local_close: OnceLock<CloseInfo>,
    flushed: Notify,
    activity: Mutex<Activity>,
}

/// What a connection has last received.
#[derive(Debug, Default)]
struct Activity {
    silence: Silence,
    /// The packets and acknowledgements that had arrived at the last check.
    heard: (u64, u64),
    /// The frames that end a rest, as sent and received when the last one ended.
    frames: [u64; 2],
    is_resting: bool,
    direct_address: Option<SocketAddr>,
    /// The addresses that the peer has listed as its own.
    peer_addresses: Vec<SocketAddr>,
}

/// The size limits of one connection, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct BufferLimits {
    /// The capacity of the `CALLS` lane.
    pub calls: usize,
    /// The capacity of the `TOPICS` lane.
    pub topics: usize,
    /// The limit on received bytes that Python has not drained.
    pub inbox: usize,
    /// The largest payload that is received, until Python sets another limit for the connection.
    pub frame: usize,
}

impl Link {
    /// Creates the state of a new connection, with empty queues.
    pub fn new(
        id: u64,
        socket: u64,
        quic: Connection,
        profile: Profile,
        incoming: bool,
        bounds: BufferLimits,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            socket,
            peer: quic.remote_id(),
            receive_window: ReceiveWindow::new(profile.windows(quic.side()).connection),
            incoming,
            quic,
            profile,
            inbox: Arc::new(InboxShare::new(bounds.inbox)),
            count_only: AtomicBool::new(false),
            skip_write_throttle: AtomicBool::new(false),
            sends_bundles: AtomicBool::new(false),
            reads_bundles: AtomicBool::new(false),
            reads_uploads: AtomicBool::new(false),
            partial_bytes: AtomicUsize::new(0),
            receive_limit: AtomicUsize::new(bounds.frame),
            frames_in: Counter::default(),
            frames_out: Counter::default(),
            congestion: AtomicU64::new(0),
            flight: Arc::default(),
            refusals: AtomicU8::new(0),
            outbox: Mutex::new(Outbox::new(bounds.calls, bounds.topics)),
            written: Notify::new(),
            dirty: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            local_close: OnceLock::new(),
            flushed: Notify::new(),
            activity: Mutex::default(),
        })
    }

    /// Widens the receive window for the download of a file, or returns to the usual one.
    pub fn set_downloading(&self, is_downloading: bool) {
        let bytes = match is_downloading {
            true => FILE_WINDOW_BYTES as u32,
            false => self.profile.windows(self.quic.side()).connection,
        };
        self.receive_window.resize(&self.quic, bytes);
    }

    /// Locks the connection's send lanes.
    pub fn outbox(&self) -> MutexGuard<'_, Outbox> {
        lock(&self.outbox)
    }

    fn queue(self: &Arc<Self>, push: impl FnOnce(&mut Outbox) -> Push) -> SendOutcome {
        let pushed = {
            let mut outbox = self.outbox();
            if outbox.closing || self.is_gone() {
                return SendOutcome::Gone;
            }
            push(&mut outbox)
        };
        match pushed {
            Push::Queued => {
                writers::schedule(self);
                SendOutcome::Queued
            }
            Push::Full => SendOutcome::Full,
        }
    }

    /// Queues payloads on a lane, all or none.
    pub fn send<'a>(
        self: &Arc<Self>,
        lane: usize,
        payloads: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> SendOutcome {
        self.queue(|outbox| outbox.push(lane, payloads))
    }

    /// Queues shared frames on a lane, all or none.
    pub fn send_shared(
        self: &Arc<Self>,
        counters: &Counters,
        lane: usize,
        shared: &SharedFrames,
    ) -> SendOutcome {
        if !self.sends_bundles.load(Ordering::Relaxed) {
            return self.queue(|outbox| outbox.push_shared(lane, shared));
        }
        let compressed = shared.compressed();
        let outcome = self.queue(|outbox| outbox.push_shared(lane, compressed));
        if outcome == SendOutcome::Queued {
            let saved = shared.bytes() - compressed.bytes();
            counters.compression_saved_bytes.add(saved);
        }
        outcome
    }

    /// Hands a datagram to QUIC, or counts the reason why that failed.
    pub fn send_datagram(&self, counters: &Counters, payload: Bytes) -> DatagramOutcome {
        if self.is_gone() || self.outbox().closing {
            return DatagramOutcome::Gone;
        }
        let Some(limit) = self.quic.max_datagram_size() else {
            counters.datagrams_unsupported.inc();
            return DatagramOutcome::Unsupported;
        };
        if payload.len() > limit {
            counters.datagrams_too_large.inc();
            return DatagramOutcome::TooLarge;
        }
        // Poll the waiting variant once. `send_datagram` would drop the oldest datagram to make space, and
        // `datagram_send_buffer_space` ignores the overhead of each queued datagram.
        let waiting = pin!(self.quic.send_datagram_wait(payload));
        match waiting.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(())) => {
                counters.datagrams_out.inc();
                DatagramOutcome::Accepted
            }
            Poll::Pending => {
                counters.datagrams_full.inc();
                DatagramOutcome::Full
            }
            Poll::Ready(Err(SendDatagramError::ConnectionLost(_))) => DatagramOutcome::Gone,
            // The path's limit has shrunk since the check above.
            Poll::Ready(Err(SendDatagramError::TooLarge)) => {
                counters.datagrams_too_large.inc();
                DatagramOutcome::TooLarge
            }
            Poll::Ready(Err(_)) => {
                counters.datagrams_unsupported.inc();
                DatagramOutcome::Unsupported
            }
        }
    }

    /// Waits until the lanes may have data to write.
    pub async fn wait_for_data(&self) {
        self.written.notified().await;
    }

    /// Signals that the peer has acknowledged everything that was in the `CALLS` lane.
    pub fn notify_flushed(&self) {
        self.flushed.notify_one();
    }

    /// Returns whether the connection has ended.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Marks the connection as ended, so that further sends are refused.
    pub fn set_gone(&self) {
        self.gone.store(true, Ordering::Release);
    }

    /// Returns the number of packets that have arrived, on any path.
    pub fn packets_received(&self) -> u64 {
        self.quic.stats().udp_rx.datagrams
    }

    /// Makes a check of the silence, and returns whether the connection counts as silent. Ends a rest if it is due.
    pub fn check(&self, inbox: &Inbox, is_awaited: bool) -> bool {
        let stats = self.quic.stats();
        let sent = &stats.frame_tx;
        let questions =
            sent.ping + sent.immediate_ack + sent.stream + sent.datagram + sent.max_data;
        let mut activity = lock(&self.activity);
        if (activity.silence).check(stats.udp_rx.datagrams, questions, is_awaited) {
            self.probe();
        }
        let is_silent = activity.silence.duration().is_some();
        let heard = &stats.frame_rx;
        let totals = (stats.udp_rx.datagrams, heard.acks + heard.path_acks);
        let (packets, acks) = std::mem::replace(&mut activity.heard, totals);
        let frames = [sent, heard].map(|one| one.stream + one.path_abandon);
        if activity.is_resting && (is_silent || frames != activity.frames) {
            (activity.is_resting, activity.frames) = (false, frames);
            let conn = self.id;
            inbox.push(Item::Active {
                conn,
                packets,
                acks,
            });
        }
        is_silent
    }

    /// Asks for `Item::Active` at the next check that finds stream data, an abandoned path or a silence.
    pub fn rest(&self) {
        lock(&self.activity).is_resting = true;
    }

    /// Sends a packet that the peer must acknowledge.
    pub fn probe(&self) {
        self.receive_window.announce(&self.quic);
    }

    /// Returns for how long a hub link has been silent, if an answer is overdue.
    pub fn silence(&self) -> Option<Duration> {
        let silence = &lock(&self.activity).silence;
        (silence.duration()).filter(|_| silence.received() == self.packets_received())
    }

    /// Records the peer's address on the path in use, if that path is direct.
    pub fn record_direct_address(&self) {
        let now = paths::direct_address(&self.quic.paths());
        let mut activity = lock(&self.activity);
        activity.direct_address = now.or(activity.direct_address);
    }

    /// Records the addresses that the peer has listed as its own.
    pub fn set_peer_addresses(&self, addresses: Vec<SocketAddr>) {
        lock(&self.activity).peer_addresses = addresses;
    }

    /// Returns the peer's address on the last direct path.
    pub fn direct_address(&self) -> Option<SocketAddr> {
        self.record_direct_address();
        lock(&self.activity).direct_address
    }

    /// Returns the address of the last direct path, if it is the peer's own and not that of a router in between.
    pub fn untranslated_address(&self) -> Option<SocketAddr> {
        let seen = self.direct_address()?;
        let activity = lock(&self.activity);
        // A peer that listens on all interfaces does not list loopback.
        let is_seen = |own: &SocketAddr| {
            *own == seen || (seen.ip().is_loopback() && own.port() == seen.port())
        };
        activity.peer_addresses.iter().any(is_seen).then_some(seen)
    }

    /// Returns how this side has ended the connection, if it has.
    pub fn local_close(&self) -> Option<&CloseInfo> {
        self.local_close.get()
    }

    /// Closes the connection immediately. Only the first close takes effect.
    pub fn abort(&self, close: Close) {
        if self.local_close.set(CloseInfo::local(&close)).is_ok() {
            self.quic.close(close.code.into(), close.reason.as_bytes());
        }
    }

    /// Ends a connection that its peer has lost. Python sees no close code, as after an idle timeout.
    pub fn give_up(&self, reason: &str) {
        if self.local_close.set(CloseInfo::given_up(reason)).is_ok() {
            self.quic.close(close::GOING_AWAY.into(), reason.as_bytes());
        }
    }

    /// Refuses further sends, and closes once the peer has acknowledged the `CALLS` lane or [`FLUSH_TIMEOUT`] has
    /// passed.
    pub async fn finish(self: Arc<Self>, close: Close) {
        self.outbox().closing = true;
        self.wake_writer();
        // A timeout is harmless: the connection is closed either way.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.flushed.notified()).await;
        self.abort(close);
    }
}

impl Writer for Link {
    fn mark_dirty(&self) -> bool {
        !self.dirty.swap(true, Ordering::AcqRel)
    }

    fn wake_writer(&self) {
        self.dirty.store(false, Ordering::Release);
        self.written.notify_one();
    }
}
