//! The application close codes and their reasons, and how the end of a connection is reported to Python.
//!
//! Peers receive the reason texts, so they are part of the wire format.

use std::time::Duration;

use iroh::PublicKey;
use iroh::endpoint::ConnectionError;

use crate::wire::frame::Fault;

/// A normal close.
pub const NORMAL: u32 = 0;
/// The process or endpoint is stopping.
pub const GOING_AWAY: u32 = 1;
/// The peer sent a frame of length 0.
pub const EMPTY_FRAME: u32 = 16;
/// The peer sent a frame above the size limit.
pub const FRAME_TOO_LARGE: u32 = 17;
/// The stream ended inside a frame.
pub const CUT_SHORT: u32 = 18;
/// The peer is not on the allow list.
pub const NOT_ADMITTED: u32 = 32;
/// The peer is on the deny list.
pub const BANNED: u32 = 33;
/// The peer opened a second stream.
pub const SECOND_STREAM: u32 = 36;
/// The peer did not open a stream or send its first frame in time.
pub const NO_STREAM: u32 = 37;
/// A gossip neighbour stopped reading.
pub const SLOW_CONSUMER: u32 = 38;
/// A frame did not arrive completely in time.
pub const SLOW_FRAME: u32 = 39;

/// A close code and its reason, as they are sent to the peer.
#[derive(Debug, Clone)]
pub struct Close {
    /// The application close code.
    pub code: u32,
    /// The human-readable reason.
    pub reason: String,
}

impl Close {
    /// Creates a close from a code and a reason.
    pub fn new(code: u32, reason: impl Into<String>) -> Self {
        Self {
            code,
            reason: reason.into(),
        }
    }
}

/// Returns the close for an endpoint that is shutting down.
pub fn going_away() -> Close {
    Close::new(GOING_AWAY, "going away")
}

/// Returns the close for a peer that is not on the allow list.
pub fn not_admitted(peer: &PublicKey) -> Close {
    Close::new(
        NOT_ADMITTED,
        format!("not admitted: NodeId {peer} is not on this node's allow list"),
    )
}

/// Returns the close for a peer that is on the deny list.
pub fn banned() -> Close {
    Close::new(BANNED, "banned: this NodeId is on this node's deny list")
}

/// Returns the close for a peer that is not allowed to gossip with this node.
pub fn not_a_gossip_peer(peer: &PublicKey) -> Close {
    Close::new(
        NOT_ADMITTED,
        format!("not admitted: NodeId {peer} is not among the peers that this node gossips with"),
    )
}

/// Returns the close for a peer that was removed from the gossip peers.
pub fn removed_peer() -> Close {
    Close::new(
        BANNED,
        "removed: this NodeId is no longer among the peers that this node gossips with",
    )
}

/// Returns the close for a peer that originated too many invalid batches.
pub fn blocked() -> Close {
    Close::new(
        BANNED,
        "shunned: too many batches that came from this NodeId first hand do not hold",
    )
}

/// Returns the close for a gossip connection that is unused or has been superseded by newer ones.
pub fn unused() -> Close {
    Close::new(NORMAL, "this gossip connection is not used any more")
}

/// Returns the close for a gossip connection between two spokes that found no direct path.
pub fn relayed() -> Close {
    Close::new(NORMAL, "gossip between spokes needs a direct path")
}

/// Returns the close for a gossip peer that does not respond or does not read.
pub fn stalled(silent: Duration) -> Close {
    Close::new(
        SLOW_CONSUMER,
        format!(
            "this peer has taken no gossip for {:.1} s",
            silent.as_secs_f64()
        ),
    )
}

/// Returns the close for a connection whose relay was lost or replaced.
pub fn relay_lost(reason: &str) -> Close {
    Close::new(NORMAL, reason)
}

/// Returns the close for a frame with an invalid length.
pub fn bad_frame(fault: Fault) -> Close {
    match fault {
        Fault::Empty => Close::new(
            EMPTY_FRAME,
            "a frame of length 0: a frame is at least 1 byte",
        ),
        Fault::TooLarge { size, limit } => Close::new(
            FRAME_TOO_LARGE,
            format!("a frame of {size} bytes is above the limit of {limit}"),
        ),
    }
}

/// Returns the close for a bundle that cannot be unpacked.
pub fn bad_bundle() -> Close {
    let reason = "a compressed frame is invalid, too large or ends inside a frame";
    Close::new(CUT_SHORT, reason)
}

/// Returns the close for an upload that cannot be decompressed within its limits.
pub fn bad_upload() -> Close {
    let reason = "a compressed upload is invalid, or its message is too large";
    Close::new(CUT_SHORT, reason)
}

/// Returns the close for a stream that ended inside a frame.
pub fn cut_short(held: usize, announced: Option<u32>) -> Close {
    let whole = match announced {
        Some(size) => format!("{} bytes", u64::from(size) + 4),
        None => "its 4-byte header".to_owned(),
    };
    Close::new(
        CUT_SHORT,
        format!("the stream ended inside a frame: {held} of {whole} came"),
    )
}

/// Returns the close for a peer that opened a second stream.
pub fn second_stream(kind: &str) -> Close {
    Close::new(
        SECOND_STREAM,
        format!(
            "a second stream ({kind}): this protocol has one bidirectional stream a connection"
        ),
    )
}

/// Returns the close for a peer that did not open a stream or send its first frame in time.
pub fn no_stream(what: &str, limit: Duration) -> Close {
    Close::new(
        NO_STREAM,
        format!("no {what} within {} s", limit.as_secs_f64()),
    )
}

/// Returns the close for a frame that did not arrive completely in time.
pub fn slow_frame(held: usize, announced: Option<u32>, limit: Duration) -> Close {
    let whole = announced.map_or("header".to_owned(), |size| {
        (u64::from(size) + 4).to_string()
    });
    Close::new(
        SLOW_FRAME,
        format!(
            "a frame stalled for {} s, or arrived too slowly: {held} of {whole} bytes came",
            limit.as_secs_f64()
        ),
    )
}

/// How a connection ended, as reported in the `CLOSED` inbox item.
#[derive(Debug, Clone)]
pub struct CloseInfo {
    /// The application close code; `None` if the connection ended without one.
    pub code: Option<u64>,
    /// The human-readable reason.
    pub reason: String,
    /// Whether the peer closed it.
    pub remote: bool,
}

impl CloseInfo {
    /// Describes a close by this side.
    pub fn local(close: &Close) -> Self {
        Self {
            code: Some(close.code.into()),
            reason: close.reason.clone(),
            remote: false,
        }
    }

    /// Describes a connection that this side has found to be dead.
    pub fn given_up(reason: &str) -> Self {
        Self {
            code: None,
            reason: reason.to_owned(),
            remote: false,
        }
    }

    /// Describes a peer that finished its stream and sent no close code.
    pub fn finished() -> Self {
        Self {
            code: Some(NORMAL.into()),
            reason: String::new(),
            remote: true,
        }
    }

    /// Describes a connection that ended with this QUIC error.
    pub fn lost(error: &ConnectionError) -> Self {
        let (code, reason, remote) = match error {
            ConnectionError::ApplicationClosed(close) => (
                Some(close.error_code.into_inner()),
                String::from_utf8_lossy(&close.reason).into_owned(),
                true,
            ),
            ConnectionError::TimedOut => (None, "idle timeout".to_owned(), false),
            ConnectionError::Reset => (
                None,
                "reset: the peer does not know this connection any more".to_owned(),
                true,
            ),
            ConnectionError::LocallyClosed => (Some(NORMAL.into()), String::new(), false),
            ConnectionError::ConnectionClosed(close) => (None, close.to_string(), true),
            other => (None, other.to_string(), false),
        };
        Self {
            code,
            reason,
            remote,
        }
    }
}
