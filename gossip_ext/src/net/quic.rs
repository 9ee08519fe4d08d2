//! The QUIC settings of each kind of connection: windows, timeouts and keep-alives (docs/decisions/0022).

use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{
    IdleTimeout, Incoming, QuicTransportConfig, QuicTransportConfigBuilder, Side,
};

use crate::net::congestion::{RecoveringCubic, SharedMeter};
use crate::wire::alpn::{FRAMED_ALPN, HUB_LINK_MARKER, METERED_MARKER};
use crate::wire::window::{FILE_WINDOW_BYTES, SEND_BUFFER_BYTES};

/// Bytes that a peer may send on one stream ahead of this side's reading. Together with `SEND_BUFFER_BYTES`, this is the
/// buffering beyond the lanes when a reader is slow. At 1 MiB, a path with a 50 ms round trip still carries 20 MB/s.
const STREAM_WINDOW: u32 = 1024 * 1024;

/// The receive window for all streams of a connection together. Gossip uses one stream per topic, `alkhub/1` one in
/// all.
pub const RECEIVE_WINDOW: u32 = 2 * 1024 * 1024;

/// The protocol uses one bidirectional stream. A second is allowed so that it can be refused with a reason and does not
/// just block.
const MAX_BIDI_STREAMS: u32 = 2;

/// Gossip opens one unidirectional stream per topic and peer, and a stream that cannot be opened blocks all topics of
/// that peer. This therefore limits the topics that two peers have in common, including those being left. Unopened
/// streams cost nothing. On `alkhub/1`, the first unidirectional stream ends the connection.
const MAX_UNI_STREAMS: u32 = 1024;

/// Bytes of datagrams that QUIC buffers in each direction: about 200 of the largest size.
const DATAGRAM_BUFFER_BYTES: usize = 256 * 1024;

/// iroh's upper limits for a path's idle timeout and keep-alive interval. It ignores larger values and logs that.
const MAX_PATH_IDLE: Duration = Duration::from_secs(15);
const MAX_KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Keep-alives per idle timeout, so that two may be lost.
const KEEP_ALIVES: u32 = 3;

/// The keep-alive interval of a hub link. It must be the same at both ends: a packet that arrives on a path postpones
/// that path's keep-alive, and a standby path carries no acknowledgements, so the end with the shorter interval would
/// receive nothing on it and abandon it.
const HUB_LINK_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A metered spoke's keep-alive interval as a share of its hub's. Being shorter, it makes the spoke abandon the standby
/// relay path after 30 s, which iroh has no call for (docs/decisions/0025).
const METERED_KEEP_ALIVE_SHARE: f64 = 0.9;

/// The silence after which a hub link leaves a direct path for a relay (QUIC keeps the last path). `heartbeat.rs` keeps
/// a working path from being silent for so long.
const HUB_LINK_PATH_IDLE: Duration = Duration::from_secs(2);

/// What a connection is used for, which decides its timeouts. The dialler chooses, and tells the other end by offering
/// a marker beside the ALPN. A peer that does not know the marker ignores it, and its own idle timeout then applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// A connection that has an alternative, and so is given up early: gossip, direct calls and links between hubs.
    Peer,
    /// The connection between a spoke and its hub, which survives an outage.
    HubLink,
    /// A hub link that sends as little as it can while idle.
    MeteredHubLink,
}

impl Profile {
    /// Returns the profile that an incoming connection asks for, or `None` unless it offers `alkhub/1`.
    pub fn requested_by(incoming: &Incoming) -> Option<Self> {
        let offered = incoming.decrypt().and_then(|initial| initial.alpns());
        let offered: Vec<_> = offered?.map_while(|alpn| alpn.ok()).collect();
        let offers = |alpn: &[u8]| offered.iter().any(|one| one[..] == *alpn);
        let mut marked = [Self::HubLink, Self::MeteredHubLink].into_iter();
        let marked = marked.find(|profile| profile.marker().is_some_and(offers));
        marked.or(offers(FRAMED_ALPN).then_some(Self::Peer))
    }

    /// Returns the marker that a dialler offers to ask for this profile.
    pub fn marker(self) -> Option<&'static [u8]> {
        match self {
            Self::Peer => None,
            Self::HubLink => Some(HUB_LINK_MARKER),
            Self::MeteredHubLink => Some(METERED_MARKER),
        }
    }

    /// Returns the flow control windows of one side.
    ///
    /// iroh can resize only a connection's receive window. So from a hub to a spoke, the other two windows have room
    /// for a file, and that one keeps all other traffic at `STREAM_WINDOW`.
    pub fn windows(self, side: Side) -> Windows {
        let usual = Windows {
            stream: STREAM_WINDOW,
            connection: RECEIVE_WINDOW,
            send: SEND_BUFFER_BYTES as u64,
        };
        match (self, side) {
            (Self::Peer, _) => usual,
            (_, Side::Client) => Windows {
                stream: FILE_WINDOW_BYTES as u32,
                connection: STREAM_WINDOW,
                ..usual
            },
            (_, Side::Server) => Windows {
                send: FILE_WINDOW_BYTES as u64,
                ..usual
            },
        }
    }

    /// Returns the silence after which a keep-alive of a hub link is overdue; `None` for other connections.
    pub fn silent_after(self) -> Option<Duration> {
        match self {
            Self::Peer => None,
            Self::HubLink => Some(HUB_LINK_KEEP_ALIVE * 3 / 2),
            Self::MeteredHubLink => Some(MAX_KEEP_ALIVE * 3 / 2),
        }
    }
}

/// The flow control windows of one side of a connection, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Windows {
    /// The receive window of each stream.
    pub stream: u32,
    /// The receive window of all streams together.
    pub connection: u32,
    /// The unacknowledged data that QUIC accepts for sending.
    pub send: u64,
}

/// The timeouts of an endpoint's connections.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The silence after which a connection with the profile `Peer` counts as dead.
    pub idle: Duration,
    /// The silence after which a hub link counts as dead. The lower of the two ends' values applies.
    pub outage: Duration,
    /// Whether the endpoint uses relays, so that a silent path may have an alternative.
    pub relays: bool,
}

impl Timeouts {
    /// Returns the QUIC settings of an incoming connection with this profile.
    pub fn transport(&self, profile: Profile, meter: &SharedMeter) -> QuicTransportConfig {
        self.builder(profile, Side::Server, meter).build()
    }

    /// Returns the QUIC settings of gossip connections, which are a socket's default.
    pub fn gossip_transport(&self, meter: &SharedMeter) -> QuicTransportConfig {
        let congestion = RecoveringCubic::for_gossip().feeding(meter, false);
        self.builder(Profile::Peer, Side::Server, meter)
            .congestion_controller_factory(Arc::new(congestion))
            .build()
    }

    /// Returns the QUIC settings of one side of a connection, in a form that can still be changed.
    pub fn builder(
        &self,
        profile: Profile,
        side: Side,
        meter: &SharedMeter,
    ) -> QuicTransportConfigBuilder {
        let (idle, longest_keep_alive) = match profile {
            Profile::Peer => (self.idle, MAX_KEEP_ALIVE),
            Profile::HubLink => (self.outage, HUB_LINK_KEEP_ALIVE),
            Profile::MeteredHubLink => (self.outage, MAX_KEEP_ALIVE),
        };
        let mut keep_alive = (idle / KEEP_ALIVES).min(longest_keep_alive);
        if profile == Profile::MeteredHubLink && side == Side::Client {
            keep_alive = keep_alive.mul_f64(METERED_KEEP_ALIVE_SHARE);
        }
        let (path_idle, path_keep_alive) = match profile {
            Profile::HubLink if self.relays && idle >= HUB_LINK_PATH_IDLE * KEEP_ALIVES => {
                (HUB_LINK_PATH_IDLE, keep_alive)
            }
            // Two keep-alives per path timeout suffice, because QUIC resends a lost one within a few round trips.
            Profile::Peer | Profile::HubLink if self.relays => {
                let path_idle = (idle / KEEP_ALIVES).min(MAX_PATH_IDLE);
                (path_idle, (path_idle / 2).min(MAX_KEEP_ALIVE))
            }
            _ => (idle.min(MAX_PATH_IDLE), keep_alive),
        };
        let congestion = match (profile, side) {
            (Profile::HubLink, Side::Client) if self.relays => {
                RecoveringCubic::holding_new_paths().feeding(meter, true)
            }
            (Profile::Peer, _) => RecoveringCubic::default().feeding(meter, false),
            (_, Side::Client) => RecoveringCubic::default().feeding(meter, true),
            _ => RecoveringCubic::spacing_packets(self.relays),
        };
        let windows = profile.windows(side);
        // Do not set ack_frequency_config: noq-proto 1.4.0 writes that frame past the end of packets that are too short
        // for it, so a peer that falls silent after its handshake crashes the process (docs/decisions/0005,
        // tests/faults/test_silent_peers.py).
        QuicTransportConfig::builder()
            .max_idle_timeout(IdleTimeout::try_from(idle).ok()) // it fails only beyond millions of years
            .keep_alive_interval(keep_alive)
            .default_path_max_idle_timeout(path_idle)
            .default_path_keep_alive_interval(path_keep_alive)
            .congestion_controller_factory(Arc::new(congestion))
            .stream_receive_window(windows.stream.into())
            .receive_window(windows.connection.into())
            .send_window(windows.send)
            .max_concurrent_bidi_streams(MAX_BIDI_STREAMS.into())
            .max_concurrent_uni_streams(MAX_UNI_STREAMS.into())
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
    }
}
