//! iroh-gossip's messages as bytes. Its types are private below the top level, so the kind of a message is read from
//! its encoding, which is the wire format and so does not change: postcard, one byte for the layer and one for the kind.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use iroh::{EndpointAddr, PublicKey, RelayUrl};
use iroh_gossip::proto::{PeerData, topic};

use crate::wire::batch;
use crate::wire::frame;

/// A message of one swarm.
pub type Message = topic::Message<PublicKey>;

const MEMBERSHIP: u8 = 0;
const BROADCAST: u8 = 1;

/// The kinds of message that are treated differently here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A request to enter the swarm, or to become a neighbour.
    Join,
    /// The end of a neighbourhood, and so the last message of a stream.
    Disconnect,
    /// Any other message about membership.
    Membership,
    /// A batch, a head or a chunk.
    Payload,
    /// A request to send announcements only.
    Prune,
    /// A request for a payload, and for those that follow.
    Graft,
    /// The ids of payloads that the sender has.
    Announcement,
}

impl Kind {
    /// The kind of an encoded message.
    pub fn of(encoded: &[u8]) -> Self {
        match encoded {
            [MEMBERSHIP, 0 | 4, ..] => Self::Join,
            [MEMBERSHIP, 5, ..] => Self::Disconnect,
            [BROADCAST, 0, ..] => Self::Payload,
            [BROADCAST, 1, ..] => Self::Prune,
            [BROADCAST, 2, ..] => Self::Graft,
            [BROADCAST, ..] => Self::Announcement,
            _ => Self::Membership,
        }
    }

    /// Whether such messages pass between neighbours only.
    pub fn is_broadcast(self) -> bool {
        !matches!(self, Self::Join | Self::Disconnect | Self::Membership)
    }
}

/// A message with its length in front, ready to be written.
#[derive(Debug, Clone)]
pub struct Framed {
    /// The kind of the message.
    pub kind: Kind,
    /// The frame.
    pub bytes: Bytes,
}

/// Frames a message. `None` if it has `limit` bytes or more, which would make its receiver stop reading the stream.
pub fn encode(message: &Message, limit: usize) -> Option<Framed> {
    let encoded = postcard::to_allocvec(message).ok()?;
    (encoded.len() < limit).then(|| Framed {
        kind: Kind::of(&encoded),
        bytes: framed(&encoded),
    })
}

/// Puts the length in front.
pub fn framed(payload: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(frame::HEADER + payload.len());
    frame::encode(&mut out, payload);
    out.freeze()
}

/// Reads a message without its length.
pub fn decode(encoded: &[u8]) -> Option<Message> {
    postcard::from_bytes(encoded).ok()
}

/// A payload as its origin sends it. Whoever is handed this forwards it as the second hop.
pub fn from_origin(content: &Bytes) -> Option<Message> {
    let (kind, whole_swarm, hops) = (0u8, 0u8, 0u8);
    let id = batch::hash(content);
    let fields = (BROADCAST, kind, id, content, whole_swarm, hops);
    decode(&postcard::to_allocvec(&fields).ok()?)
}

/// A request for the payloads that follow, and for none in particular.
pub fn graft() -> Option<Message> {
    let (kind, id, hops) = (2, 0, 0);
    decode(&[BROADCAST, kind, id, hops])
}

/// A list of peers as a member sends it. Whoever is handed this remembers them, and asks one to be its neighbour.
pub fn peer_list(peers: &[PublicKey]) -> Option<Message> {
    let kind = 3u8;
    let without_addresses: Vec<_> = peers.iter().map(|peer| (peer, None::<()>)).collect();
    decode(&postcard::to_allocvec(&(MEMBERSHIP, kind, without_addresses)).ok()?)
}

type Addresses = (Option<RelayUrl>, BTreeSet<SocketAddr>);

/// Encodes where an endpoint can be dialled, as members tell each other.
pub fn encode_address(address: &EndpointAddr) -> PeerData {
    let addresses: Addresses = (
        address.relay_urls().next().cloned(),
        address.ip_addrs().copied().collect(),
    );
    PeerData::new(postcard::to_allocvec(&addresses).unwrap_or_default())
}

/// Reads where a peer says that it can be dialled.
pub fn decode_address(peer: PublicKey, data: &PeerData) -> Option<EndpointAddr> {
    const MAX_ADDRESSES: usize = 32;
    let (relay, sockets): Addresses = postcard::from_bytes(data.as_bytes()).ok()?;
    let sockets = sockets.into_iter().take(MAX_ADDRESSES);
    let address = sockets.fold(EndpointAddr::new(peer), EndpointAddr::with_ip_addr);
    Some(
        relay
            .into_iter()
            .fold(address, EndpointAddr::with_relay_url),
    )
}
