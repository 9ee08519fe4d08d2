//! Shows with a knock (`wire/knock.rs`) that an endpoint receives and sends through a relay.

use std::time::Duration;

use iroh::PublicKey;
use iroh_relay::client::Client;
use iroh_relay::protos::relay::{ClientToRelayMsg, RelayToClientMsg};
use n0_future::{SinkExt, StreamExt};
use tokio::time::{MissedTickBehavior, interval};

use crate::wire::knock::{self, Nonce};

/// How often the knock is repeated. A relay drops packets for an endpoint that is not connected yet.
const RESEND_INTERVAL: Duration = Duration::from_millis(750);

/// Returns `true` when `peer` has answered through the client's relay, and `false` when the connection ends. It has no
/// deadline of its own.
pub async fn exchange(client: &mut Client, peer: PublicKey) -> bool {
    let nonce: Nonce = rand::random();
    let mut resends = interval(RESEND_INTERVAL);
    resends.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let message = tokio::select! {
            _ = resends.tick() => ClientToRelayMsg::Datagrams {
                dst_endpoint_id: peer,
                datagrams: knock::encode(nonce).into(),
            },
            received = client.next() => match received {
                Some(Ok(RelayToClientMsg::Datagrams { remote_endpoint_id, datagrams }))
                    if remote_endpoint_id == peer
                        && knock::answered_by(&datagrams.contents) == Some(nonce) => return true,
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
