//! The handle of the task that accepts one socket's connections (`endpoint/accept.rs`).

use std::sync::Arc;

use n0_future::task::AbortOnDropHandle;

/// A socket's accepting task. It ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Router {
    socket: iroh::Endpoint,
    task: Arc<AbortOnDropHandle<()>>,
}

impl Router {
    /// Starts the task that accepts the socket's connections.
    pub fn spawn(socket: iroh::Endpoint, task: impl Future<Output = ()> + Send + 'static) -> Self {
        let task = Arc::new(AbortOnDropHandle::new(tokio::spawn(task)));
        Self { socket, task }
    }

    /// Stops accepting connections, and closes the socket.
    pub async fn shutdown(self) {
        self.task.abort();
        self.socket.close().await;
    }
}
