//! The handle of the task that accepts one socket's connections (`endpoint/accept.rs`).

use std::sync::Arc;
use std::time::Duration;

use n0_future::task::AbortOnDropHandle;

use crate::net::drain::Drain;

/// The time that a socket has to send its last packets before it is dropped.
const SEND_TIME: Duration = Duration::from_millis(200);

/// A socket's accepting task. It ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Router {
    socket: iroh::Endpoint,
    drain: Arc<Drain>,
    task: Arc<AbortOnDropHandle<()>>,
}

impl Router {
    /// Starts the task that accepts the socket's connections.
    pub fn spawn(
        socket: iroh::Endpoint,
        drain: Arc<Drain>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let task = Arc::new(AbortOnDropHandle::new(tokio::spawn(task)));
        Self {
            socket,
            drain,
            task,
        }
    }

    /// Stops accepting connections, and closes the socket. If that would take long (`drain.rs`), the socket ends only
    /// when the caller removes it from its table.
    pub async fn shutdown(self) {
        if self.drain.is_slow() {
            return self.abandon().await;
        }
        self.task.abort();
        self.socket.close().await;
    }

    /// Stops accepting connections, and lets the last packets leave. The socket ends when the caller removes it.
    pub async fn abandon(self) {
        self.task.abort();
        tokio::time::sleep(SEND_TIME).await;
    }
}
