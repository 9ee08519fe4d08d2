//! Accepts incoming `alkhub/1` connections, and starts the tasks of every new connection, accepted or dialled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use iroh::endpoint::{Connection, RecvStream, SendStream};
use iroh::protocol::{AcceptError, ProtocolHandler};

use crate::net::connection::Link;
use crate::net::core::Core;
use crate::net::paths;
use crate::net::stream;
use crate::runtime::inbox::Item;
use crate::wire::close::{self, Close};
use crate::wire::frame::{Decoder, HEADER};

/// Connections that have done the handshake and sent nothing. Each costs 90 KiB and no Python; a hub of 10,000 spokes
/// that restarts sees them arrive with their first frame one round trip after the handshake, so few are here at a time.
const SILENT_LIMIT: usize = 1024;

/// A connection is usable from here on. None when the endpoint closed meanwhile.
pub fn open(
    core: &Arc<Core>,
    socket: u64,
    quic: Connection,
    send: SendStream,
    recv: RecvStream,
    decoder: Decoder,
    token: Option<i64>,
) -> bool {
    let id = core.next_id();
    let link = Link::new(id, socket, quic, token.is_none(), core.options.bounds);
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
    if core.options.has_relays {
        tokio::spawn(paths::count(core.counters.clone(), link.clone()));
    }
    tokio::spawn(stream::run(core.clone(), link, send, recv, decoder));
    true
}

/// Waits for the stream and its first header; only then does the connection exist for Python.
async fn accept(core: &Arc<Core>, socket: u64, quic: &Connection) -> Result<(), Close> {
    if core.inbox.crowded() {
        return Err(Close::new(
            close::NO_STREAM,
            "busy: this node is behind with its work",
        ));
    }
    let limit = core.options.open_timeout;
    let mut what = "stream";
    let first = tokio::time::timeout(limit, async {
        // Its end needs no close code of ours.
        let gone = || Close::new(close::NORMAL, "");
        let (send, mut recv) = quic.accept_bi().await.map_err(|_| gone())?;
        what = "first frame";
        let mut decoder = Decoder::new(core.options.bounds.frame);
        while decoder.held() < HEADER {
            match stream::fill(&mut recv, &mut decoder).await {
                Ok(Some(count)) => core.counters.bytes_in.add(count as u64),
                Ok(None) => {
                    core.counters.bad_frames.inc();
                    return Err(close::cut_short(decoder.held(), None));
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
    // The sets may have changed since the handshake.
    if let Some(refusal) = core.admission.refusal(&quic.remote_id(), true) {
        core.admission.count(&refusal);
        core.admission.remember(quic.remote_id(), &refusal);
        return Err(refusal);
    }
    if open(core, socket, quic.clone(), send, recv, decoder, None) {
        Ok(())
    } else {
        Err(close::going_away())
    }
}

/// `alkhub/1` for one of iroh's routers.
#[derive(Debug)]
pub struct Framed {
    /// Whose connections they are.
    pub core: Arc<Core>,
    /// Where they arrive.
    pub socket: u64,
}

impl ProtocolHandler for Framed {
    async fn accept(&self, quic: Connection) -> Result<(), AcceptError> {
        let core = &self.core;
        let waiting = Silent::enter(&core.silent);
        let outcome = if waiting.count > SILENT_LIMIT {
            core.counters.stream_timeouts.inc();
            Err(Close::new(
                close::NO_STREAM,
                format!("busy: {SILENT_LIMIT} connections have not opened their stream yet"),
            ))
        } else {
            accept(core, self.socket, &quic).await
        };
        if let Err(close) = outcome {
            quic.close(close.code.into(), close.reason.as_bytes());
        }
        Ok(())
    }
}

/// One silent connection, counted for as long as this lives: the router may drop the future that holds it.
struct Silent<'a> {
    counter: &'a AtomicUsize,
    count: usize,
}

impl<'a> Silent<'a> {
    fn enter(counter: &'a AtomicUsize) -> Self {
        let count = counter.fetch_add(1, Ordering::AcqRel) + 1;
        Self { counter, count }
    }
}

impl Drop for Silent<'_> {
    fn drop(&mut self) {
        self.counter.fetch_sub(1, Ordering::AcqRel);
    }
}
