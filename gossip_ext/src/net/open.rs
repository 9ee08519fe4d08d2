//! Accepts incoming `alkhub/1` connections, and starts the tasks of every new connection, accepted or dialled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use iroh::endpoint::{Connection, RecvStream, SendStream};
use n0_future::StreamExt;

use crate::net::connection::Link;
use crate::net::core::Core;
use crate::net::heartbeat::{self, Pace};
use crate::net::paths;
use crate::net::quic::Profile;
use crate::net::stream;
use crate::runtime::counters::Counters;
use crate::runtime::inbox::Item;
use crate::wire::close::{self, Close};
use crate::wire::frame::{Decoder, HEADER_BYTES};

/// The most connections that may have completed the handshake without sending anything. Each costs 90 KiB and runs no
/// Python. Spokes send their first frame one round trip after the handshake, so even a restarting hub with 10,000
/// spokes has few such connections at a time.
const MAX_PENDING_CONNECTIONS: usize = 1024;

/// A QUIC connection whose stream is open.
#[derive(Debug)]
pub struct Opened {
    /// The connection.
    pub quic: Connection,
    /// The profile that its dialler chose.
    pub profile: Profile,
    /// The sending half of its stream.
    pub send: SendStream,
    /// The receiving half of its stream.
    pub recv: RecvStream,
    /// The bytes that have been read so far.
    pub decoder: Decoder,
}

/// Registers a new connection, reports it to Python and starts its tasks. `token` is that of the dial, or `None`
/// for an incoming connection. Returns false if the endpoint has closed in the meantime.
pub fn open(core: &Arc<Core>, socket: u64, opened: Opened, token: Option<i64>) -> bool {
    let Opened {
        quic,
        profile,
        send,
        recv,
        decoder,
    } = opened;
    let id = core.next_id();
    let link = Link::new(
        id,
        socket,
        quic,
        profile,
        token.is_none(),
        core.options.bounds,
    );
    if !core.register(&link) {
        return false;
    }
    match token {
        None => core.counters.accepted.inc(),
        Some(_) => core.counters.dialled.inc(),
    }
    core.inbox.push(Item::Opened {
        conn: id,
        peer: link.peer,
        incoming: link.incoming,
        token: token.unwrap_or(0),
    });
    if core.options.timeouts.relays {
        tokio::spawn(follow_paths(core.counters.clone(), link.clone()));
        if !link.incoming {
            let pace = match profile {
                Profile::Peer => Pace::PEER,
                Profile::HubLink => Pace::of_hub_link(core.options.keeps_spare_path),
            };
            heartbeat::start(&link.quic, pace, link.receive_window.clone());
        }
    }
    tokio::spawn(stream::run(core.clone(), link, send, recv, decoder));
    true
}

/// Counts the path changes of one connection until it ends, and records its last direct address. Without relays there
/// are no changes, and this task is not started.
async fn follow_paths(counters: Arc<Counters>, link: Arc<Link>) {
    // Subscribe before the first check, so that no change is missed.
    let mut events = link.quic.path_events();
    let handle = Arc::downgrade(&link);
    drop(link);
    let mut last = "none";
    loop {
        let Some(link) = handle.upgrade() else {
            return;
        };
        let now = paths::kind(&link.quic.paths());
        link.record_direct_address();
        drop(link);
        if now != last && matches!(now, "direct" | "relay") {
            match (last, now) {
                ("none", _) => {} // the first path is not a change
                (_, "direct") => counters.paths_to_direct.inc(),
                _ => counters.paths_to_relay.inc(),
            }
            last = now;
        }
        if events.next().await.is_none() {
            return;
        }
    }
}

/// Waits for the peer's stream and first frame header. Python learns of the connection only after that.
async fn accept(
    core: &Arc<Core>,
    socket: u64,
    quic: &Connection,
    profile: Profile,
) -> Result<(), Close> {
    if core.inbox.is_overloaded() {
        return Err(Close::new(
            close::NO_STREAM,
            "busy: this node is behind with its work",
        ));
    }
    let limit = core.options.open_timeout;
    let mut what = "stream";
    let first = tokio::time::timeout(limit, async {
        // The connection has already ended, so the close code does not matter.
        let gone = || Close::new(close::NORMAL, "");
        let (send, mut recv) = quic.accept_bi().await.map_err(|_| gone())?;
        what = "first frame";
        let mut decoder = Decoder::new(core.options.bounds.frame);
        while decoder.buffered() < HEADER_BYTES {
            match stream::read_into(&mut recv, &mut decoder).await {
                Ok(Some(count)) => core.counters.bytes_in.add(count as u64),
                Ok(None) => {
                    core.counters.bad_frames.inc();
                    return Err(close::cut_short(decoder.buffered(), None));
                }
                Err(_) => return Err(gone()),
            }
        }
        Ok((send, recv, decoder))
    });
    let Ok(first) = first.await else {
        core.counters.stream_timeouts.inc();
        return Err(close::no_stream(what, limit));
    };
    let (send, recv, decoder) = first?;
    // The access lists may have changed since the handshake.
    if let Some(refusal) = core.admission.refusal(&quic.remote_id(), true) {
        core.admission.count(&refusal);
        core.admission.remember(quic.remote_id(), &refusal);
        return Err(refusal);
    }
    let opened = Opened {
        quic: quic.clone(),
        profile,
        send,
        recv,
        decoder,
    };
    if open(core, socket, opened, None) {
        Ok(())
    } else {
        Err(close::going_away())
    }
}

/// The handler of incoming `alkhub/1` connections.
#[derive(Debug)]
pub struct FramedHandler {
    /// The endpoint that the connections belong to.
    pub core: Arc<Core>,
    /// The number of the socket on which they arrive.
    pub socket: u64,
}

impl FramedHandler {
    /// Opens a connection whose handshake is complete, or closes it with the reason.
    pub async fn accept(&self, quic: Connection, profile: Profile) {
        let core = &self.core;
        let waiting = PendingGuard::enter(&core.pending_connections);
        let outcome = if waiting.count > MAX_PENDING_CONNECTIONS {
            core.counters.stream_timeouts.inc();
            Err(Close::new(
                close::NO_STREAM,
                format!(
                    "busy: {MAX_PENDING_CONNECTIONS} connections have not opened their stream yet"
                ),
            ))
        } else {
            accept(core, self.socket, &quic, profile).await
        };
        if let Err(close) = outcome {
            quic.close(close.code.into(), close.reason.as_bytes());
        }
    }
}

/// Counts one connection that has sent nothing yet. It is a guard because the router may drop the future that holds it.
struct PendingGuard<'a> {
    counter: &'a AtomicUsize,
    count: usize,
}

impl<'a> PendingGuard<'a> {
    fn enter(counter: &'a AtomicUsize) -> Self {
        let count = counter.fetch_add(1, Ordering::AcqRel) + 1;
        Self { counter, count }
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.counter.fetch_sub(1, Ordering::AcqRel);
    }
}
