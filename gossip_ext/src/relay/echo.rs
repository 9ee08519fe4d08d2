//! The smallest exchange that shows that an endpoint receives and sends through a relay.
//!
//! QUIC answers a packet of an unknown version with a Version Negotiation packet, which repeats the packet's connection
//! ids (RFC 8999). That needs no handshake, no state and no code of ours in the endpoint, and yet it passes through the
//! same queues as a peer's packets. noq answers a packet of any size, so the request has 15 bytes.

use std::time::Duration;

use iroh::PublicKey;
use iroh_relay::client::Client;
use iroh_relay::protos::relay::{ClientToRelayMsg, RelayToClientMsg};
use n0_future::{SinkExt, StreamExt};
use tokio::time::{MissedTickBehavior, interval};

/// A long header with a version that is reserved for provoking negotiation, and an empty destination connection id.
const REQUEST_HEAD: [u8; 6] = [0xC0, 0x1A, 0x1A, 0x1A, 0x1A, 0];

/// The length of the source connection id, by which a reply is matched to its request.
const NONCE_BYTES: u8 = 8;

/// How often the request is repeated. A relay drops packets for an endpoint that is not connected yet.
const RESEND_INTERVAL: Duration = Duration::from_millis(750);

/// Returns `true` when `peer` has answered through the client's relay, and `false` when the connection ends. It has no
/// deadline of its own.
pub async fn exchange(client: &mut Client, peer: PublicKey) -> bool {
    let nonce: [u8; NONCE_BYTES as usize] = rand::random();
    let request = [&REQUEST_HEAD[..], &[NONCE_BYTES], &nonce].concat();
    // After its first byte, the reply has version 0 and the ids in reverse order.
    let reply = [&[0, 0, 0, 0, NONCE_BYTES][..], &nonce].concat();
    let mut resends = interval(RESEND_INTERVAL);
    resends.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let message = tokio::select! {
            _ = resends.tick() => ClientToRelayMsg::Datagrams {
                dst_endpoint_id: peer,
                datagrams: request.as_slice().into(),
            },
            received = client.next() => match received {
                Some(Ok(RelayToClientMsg::Datagrams { remote_endpoint_id, datagrams }))
                    if remote_endpoint_id == peer
                        && datagrams.contents.get(1..=reply.len()) == Some(&reply) => return true,
                Some(Ok(RelayToClientMsg::Ping(data))) => ClientToRelayMsg::Pong(data),
                Some(Ok(_)) => continue,
                Some(Err(_)) | None => return false,
            },
        };
        if client.send(message).await.is_err() {
            return false;
        }
    }
}
