//! The QUIC settings of each kind of connection: windows, timeouts and keep-alives (docs/decisions/0022).

use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{
    IdleTimeout, Incoming, MtuDiscoveryConfig, QuicTransportConfig, QuicTransportConfigBuilder,
    Side,
};

use crate::net::congestion::{RecoveringCubic, SharedMeter};
use crate::wire::alpn::{FRAMED_ALPN, HUB_LINK_MARKER};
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

/// The keep-alive interval of the end that has dialled a hub link. A packet postpones the keep-alive at both ends, so
/// the other end, which has iroh's limit, sends none of its own. With equal intervals, both would.
const DIALLER_KEEP_ALIVE: Duration = Duration::from_millis(4_500);

/// The silence after which the dialler of a hub link leaves a direct path for its spare one through a relay (QUIC keeps
/// the last path). `heartbeat.rs` keeps a working path from being silent for so long.
pub const DIALLER_PATH_IDLE: Duration = Duration::from_millis(2_400);

/// The same at the other end, for a path that fails only towards it. The dialler may leave 4.5 s between two
/// heartbeats.
const ACCEPTOR_PATH_IDLE: Duration = Duration::from_secs(6);

/// The least step of the search for a path's largest packet. Half of the range, 1,200 to 1,452 bytes, makes the search
/// begin at the top, where it usually ends with one probe instead of four.
const MTU_STEP: u16 = 127;

/// What a connection is used for, which decides its timeouts. The dialler chooses, and tells the other end by offering
/// a marker beside the ALPN. A peer that does not know the marker ignores it, and its own idle timeout then applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// A connection that has an alternative, and so is given up early: gossip, direct calls and links between hubs.
    Peer,
    /// The connection between a spoke and its hub, which survives an outage.
    HubLink,
}

impl Profile {
    /// Returns the profile that an incoming connection asks for, or `None` unless it offers `alkhub/1`.
    pub fn requested_by(incoming: &Incoming) -> Option<Self> {
        let offered = incoming.decrypt().and_then(|initial| initial.alpns());
        let offered: Vec<_> = offered?.map_while(|alpn| alpn.ok()).collect();
        let offers = |alpn: &[u8]| offered.iter().any(|one| one[..] == *alpn);
        match offers(HUB_LINK_MARKER) {
            true => Some(Self::HubLink),
            false => offers(FRAMED_ALPN).then_some(Self::Peer),
        }
    }

    /// Returns the marker that a dialler offers to ask for this profile.
    pub fn marker(self) -> Option<&'static [u8]> {
        match self {
            Self::Peer => None,
            Self::HubLink => Some(HUB_LINK_MARKER),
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
        let (idle, keep_alive) = match profile {
            Profile::Peer => (self.idle, self.idle / KEEP_ALIVES),
            Profile::HubLink => (self.outage, self.outage / 2),
        };
        let keep_alive = keep_alive.min(MAX_KEEP_ALIVE);
        let (path_idle, path_keep_alive) = match (profile, side) {
            // Two keep-alives per path timeout suffice, because QUIC resends a lost one within a few round trips.
            (Profile::Peer, _) if self.relays => {
                let path_idle = (idle / KEEP_ALIVES).min(MAX_PATH_IDLE);
                (path_idle, (path_idle / 2).min(MAX_KEEP_ALIVE))
            }
            (Profile::Peer, _) => (idle.min(MAX_PATH_IDLE), keep_alive),
            (_, Side::Client) if self.relays => (DIALLER_PATH_IDLE, DIALLER_KEEP_ALIVE),
            (_, Side::Client) => (MAX_PATH_IDLE, DIALLER_KEEP_ALIVE),
            (_, Side::Server) if self.relays => (ACCEPTOR_PATH_IDLE, MAX_KEEP_ALIVE),
            (_, Side::Server) => (MAX_PATH_IDLE, MAX_KEEP_ALIVE),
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
        let mut mtu_search = MtuDiscoveryConfig::default();
        mtu_search.minimum_change(MTU_STEP);
        // Do not set ack_frequency_config: noq-proto 1.4.0 writes that frame past the end of packets that are too short
        // for it, so a peer that falls silent after its handshake crashes the process (docs/decisions/0005,
        // tests/faults/test_silent_peers.py).
        QuicTransportConfig::builder()
            .max_idle_timeout(IdleTimeout::try_from(idle).ok()) // it fails only beyond millions of years
            .keep_alive_interval(keep_alive)
            .default_path_max_idle_timeout(path_idle)
            .default_path_keep_alive_interval(path_keep_alive)
            .mtu_discovery_config(Some(mtu_search))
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
