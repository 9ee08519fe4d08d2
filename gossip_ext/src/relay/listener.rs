//! Accepts a relay's TCP connections, and starts each handshake when there is time for it (`runtime/pacing.rs`). The
//! listener of `iroh-relay` would start them all at once.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use iroh_relay::server::http_server::{RelayService, TlsConfig};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::runtime::counters::Counter;
use crate::runtime::pacing::Waiting;

/// The connections that the kernel holds until they are accepted.
const BACKLOG: u32 = 4_096;

/// The longest time that a client may take to log in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after accepting has failed, as it does when the process has too many open files.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Opens the relay's TCP port.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(cfg!(unix))?; // on Windows it would let a second program share the port
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Serves connections until it is dropped. `turned_away` counts those that were closed because they waited too long.
pub async fn run(
    listener: TcpListener,
    service: RelayService,
    tls: Option<TlsConfig>,
    turned_away: Arc<Counter>,
) {
    let mut handlers = JoinSet::new(); // dropping it ends them
    let mut waiting = Waiting::<TcpStream>::default();
    loop {
        while waiting.pop_overdue().is_some() {
            turned_away.inc();
        }
        tokio::select! {
            biased;
            Some(_) = handlers.join_next() => {}
            stream = waiting.next() => {
                handlers.spawn(service.clone().handle_connection(stream, tls.clone(), LOGIN_TIMEOUT));
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => waiting.push(stream),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            },
        }
    }
}
