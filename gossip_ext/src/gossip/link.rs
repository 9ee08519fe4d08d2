//! The sending side towards one gossip peer, shared by all swarms: a queue that is limited in bytes, and its writer.
//!
//! The wire format is iroh-gossip's: one unidirectional stream for each swarm, which begins with the swarm's id. A slow
//! peer blocks its swarms for [`MAX_BLOCK`] at most. After that it misses payloads until its queue is half empty.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use iroh::PublicKey;
use iroh::endpoint::{Connection, SendStream};
use iroh_gossip::proto::TopicId;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::gossip::message::{self, FramedMessage, Kind};
use crate::runtime::counters::Counters;
use crate::runtime::lock;
use crate::wire::close;

/// The queue size at which senders wait, in addition to the megabyte that QUIC buffers. A hub keeps less than that in
/// flight in a swarm.
const QUEUE_BYTES: usize = 2 * 1024 * 1024;

/// Payloads are dropped beyond this, and other messages beyond twice as much. Senders wait at [`QUEUE_BYTES`], so only
/// answers to grafts get here.
const MAX_QUEUE_BYTES: usize = 2 * QUEUE_BYTES;

/// Memory that a queued message is charged beside its bytes.
const MESSAGE_COST: usize = 128;

/// How long a swarm waits for capacity in one peer's queue.
const MAX_BLOCK: Duration = Duration::from_millis(500);

/// How long QUIC may take to accept one message before the peer is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<(TopicId, FramedMessage)>,
    bytes: usize,
    /// Whether the peer has exceeded [`MAX_BLOCK`] and currently gets no payloads.
    slow: bool,
}

/// The sending side towards one peer.
#[derive(Debug)]
pub struct PeerLink {
    /// The peer's NodeId.
    pub peer: PublicKey,
    queue: Mutex<Queue>,
    queued: Notify,
    written: Notify,
    /// The newest connection, on which messages are sent. Both ends may dial, and all connections are read.
    connection: watch::Sender<Option<Connection>>,
}

impl PeerLink {
    /// Creates a link without a connection. Its task dials the peer unless a connection is adopted first.
    pub fn new(peer: PublicKey) -> Self {
        Self {
            peer,
            queue: Mutex::default(),
            queued: Notify::new(),
            written: Notify::new(),
            connection: watch::Sender::new(None),
        }
    }

    /// Sends on this connection from the next message on.
    pub fn adopt(&self, connection: Connection) {
        self.connection.send_replace(Some(connection));
    }

    /// Returns whether a connection was adopted.
    pub fn is_connected(&self) -> bool {
        self.connection.borrow().is_some()
    }

    /// Returns a receiver that always holds the newest connection.
    pub fn watch_connection(&self) -> watch::Receiver<Option<Connection>> {
        self.connection.subscribe()
    }

    /// Queues a message. Returns false if it was dropped because the queue is full.
    pub fn send(&self, topic: TopicId, message: FramedMessage) -> bool {
        let mut queue = lock(&self.queue);
        let full = match message.kind {
            Kind::Payload => queue.slow || queue.bytes > MAX_QUEUE_BYTES,
            _ => queue.bytes > 2 * MAX_QUEUE_BYTES,
        };
        if !full {
            queue.bytes += message.bytes.len() + MESSAGE_COST;
            queue.messages.push_back((topic, message));
            self.queued.notify_one();
        }
        !full
    }

    /// Finishes a swarm's stream after the queued messages. A peer allows only so many open streams.
    pub fn finish(&self, topic: TopicId) {
        let (kind, bytes) = (Kind::Disconnect, Bytes::new());
        self.send(topic, FramedMessage { kind, bytes });
    }

    /// Drops the payloads of a swarm that the peer no longer wants from this node, including those in QUIC's buffer.
    pub fn abandon(&self, topic: TopicId) {
        let mut queue = lock(&self.queue);
        let Queue {
            messages, bytes, ..
        } = &mut *queue;
        messages.retain(|(of, message)| {
            let is_kept = *of != topic || message.kind != Kind::Payload;
            if !is_kept {
                *bytes -= message.bytes.len() + MESSAGE_COST;
            }
            is_kept
        });
        drop(queue);
        self.written.notify_waiters();
        let (kind, bytes) = (Kind::Prune, Bytes::new());
        self.send(topic, FramedMessage { kind, bytes });
    }

    /// Returns whether a sender should call [`Self::wait_for_capacity`] first.
    pub fn is_full(&self) -> bool {
        let queue = lock(&self.queue);
        queue.bytes > QUEUE_BYTES && !queue.slow
    }

    /// Waits until the queue has capacity. After [`MAX_BLOCK`] it marks the peer as slow and returns.
    pub async fn wait_for_capacity(&self) {
        if timeout(MAX_BLOCK, self.until(|| !self.is_full()))
            .await
            .is_err()
        {
            lock(&self.queue).slow = true;
        }
    }

    /// Waits until QUIC has taken everything that is queued.
    pub async fn flushed(&self) {
        self.until(|| lock(&self.queue).bytes == 0).await;
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        loop {
            let mut written = pin!(self.written.notified());
            written.as_mut().enable();
            if condition() {
                return;
            }
            written.await;
        }
    }

    async fn next(&self) -> (TopicId, FramedMessage) {
        loop {
            if let Some(next) = lock(&self.queue).messages.pop_front() {
                return next;
            }
            self.queued.notified().await;
        }
    }

    fn release(&self, bytes: usize) {
        let mut queue = lock(&self.queue);
        queue.bytes -= bytes + MESSAGE_COST;
        queue.slow &= queue.bytes > QUEUE_BYTES / 2;
        self.written.notify_waiters();
    }

    /// Drops all queued messages and wakes the senders that wait.
    pub fn clear(&self) {
        *lock(&self.queue) = Queue::default();
        self.written.notify_waiters();
    }
}

/// Writes queued messages until the connection ends or a newer one replaces it.
pub async fn write(
    counters: &Counters,
    link: &PeerLink,
    connection: &Connection,
    newest: &mut watch::Receiver<Option<Connection>>,
) {
    let mut streams = HashMap::new();
    let mut closed = pin!(connection.closed());
    loop {
        let (topic, message) = tokio::select! {
            biased;
            _ = newest.changed() => return,
            _ = &mut closed => return,
            next = link.next() => next,
        };
        let bytes = message.bytes.len();
        let writing = write_one(connection, &mut streams, topic, message);
        let written = timeout(WRITE_TIMEOUT, writing).await;
        link.release(bytes);
        let close = match written {
            Ok(Some(())) => continue,
            Ok(None) => close::unused(),
            Err(_) => {
                counters.gossip_stalled.inc();
                close::stalled(WRITE_TIMEOUT)
            }
        };
        connection.close(close.code.into(), close.reason.as_bytes());
        return;
    }
}

async fn write_one(
    connection: &Connection,
    streams: &mut HashMap<TopicId, SendStream>,
    topic: TopicId,
    message: FramedMessage,
) -> Option<()> {
    if message.bytes.is_empty() {
        // An empty message stands for `finish` or `abandon`. Dropping a stream finishes it.
        if let (Some(mut stream), Kind::Prune) = (streams.remove(&topic), message.kind) {
            let _ = stream.reset(0u8.into());
        }
        return Some(());
    }
    let stream = match streams.entry(topic) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            let mut stream = connection.open_uni().await.ok()?;
            let header = message::framed(topic.as_bytes());
            stream.write_chunk(header).await.ok()?;
            entry.insert(stream)
        }
    };
    stream.write_chunk(message.bytes).await.ok()
}
