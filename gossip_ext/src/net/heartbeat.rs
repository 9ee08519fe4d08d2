//! Keeps a working direct path from being abandoned while the connection also has a relay path.
//!
//! QUIC's own keep-alives do not ensure that. The acknowledgement of a keep-alive on the relay path travels on the
//! direct one, and postpones the direct path's keep-alive at both ends. One end then receives nothing on it.

use std::time::Duration;

use iroh::endpoint::{Connection, PathEventStream, WeakConnectionHandle};
use n0_future::StreamExt;

use crate::net::receive_window::ReceiveWindow;

/// The time between two heartbeats: half of the silence after which a path is abandoned.
const INTERVAL: Duration = Duration::from_secs(1);

/// Starts sending heartbeats on a connection that this side has dialled. The acknowledgements serve the other end.
pub fn start(connection: &Connection, window: ReceiveWindow) {
    tokio::spawn(run(
        connection.weak_handle(),
        connection.path_events(),
        window,
    ));
}

async fn run(
    handle: WeakConnectionHandle,
    mut path_events: PathEventStream,
    window: ReceiveWindow,
) {
    while let Some(connection) = handle.upgrade() {
        let needed = connection.close_reason().is_none() && has_both_kinds_of_path(&connection);
        if needed {
            // iroh has no function for a ping, but every peer's QUIC acknowledges this packet.
            window.announce(&connection);
        }
        drop(connection); // holding it would keep the connection open
        if needed {
            tokio::time::sleep(INTERVAL).await;
        } else if path_events.next().await.is_none() {
            return;
        }
    }
}

fn has_both_kinds_of_path(connection: &Connection) -> bool {
    let paths = connection.paths();
    paths.iter().any(|path| path.is_ip()) && paths.iter().any(|path| path.is_relay())
}
