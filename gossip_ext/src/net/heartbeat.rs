//! Keeps a working direct path from being abandoned while the connection also has a relay path.
//!
//! QUIC's own keep-alives do not ensure that. The acknowledgement of a keep-alive on the relay path travels on the
//! direct one, and postpones the direct path's keep-alive at both ends. One end then receives nothing on it.

use std::time::Duration;

use iroh::endpoint::{Connection, PathEventStream, WeakConnectionHandle};
use n0_future::StreamExt;

use crate::net::quic::RECEIVE_WINDOW;

/// The time between two heartbeats: half of the silence after which a path is abandoned.
const INTERVAL: Duration = Duration::from_secs(1);

/// Starts sending heartbeats on a connection that this side has dialled. The acknowledgements serve the other end.
pub fn start(connection: &Connection) {
    tokio::spawn(run(connection.weak_handle(), connection.path_events()));
}

async fn run(handle: WeakConnectionHandle, mut path_events: PathEventStream) {
    while let Some(connection) = handle.upgrade() {
        let needed = connection.close_reason().is_none() && has_both_kinds_of_path(&connection);
        if needed {
            ping(&connection);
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

/// Sends a packet on the path in use that the peer's QUIC must acknowledge. iroh has no function for that, but a
/// receive window that grows is announced immediately, and every peer understands that.
fn ping(connection: &Connection) {
    connection.set_receive_window((RECEIVE_WINDOW - 1).into());
    connection.set_receive_window(RECEIVE_WINDOW.into());
}
