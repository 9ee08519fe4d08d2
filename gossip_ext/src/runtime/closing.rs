//! Closes an endpoint or a relay server in a task, so that Python need not block for it (docs/decisions/0077).

use std::sync::OnceLock;

use tokio::sync::watch;

use crate::runtime::error::Result;
use crate::runtime::{executor, writers};

/// Tracks the task that closes an object. The task holds the channel's sender, so a panic counts as its end too.
#[derive(Debug, Default)]
pub struct Closing(OnceLock<watch::Receiver<()>>);

impl Closing {
    /// Spawns the task. Call this only once.
    pub fn start(&self, work: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let runtime = executor::runtime()?;
        let (running, receiver) = watch::channel(());
        self.0.get_or_init(|| receiver);
        writers::wake_listed(); // what was queued before the close is sent first
        runtime.spawn(async move {
            work.await;
            drop(running);
        });
        Ok(())
    }

    /// Returns whether the task has started and not yet ended.
    pub fn is_running(&self) -> bool {
        self.0.get().is_some_and(|task| task.has_changed().is_ok())
    }

    /// Blocks the calling thread while the task is running.
    pub fn wait(&self) -> Result<()> {
        if let Some(mut task) = self.0.get().cloned() {
            // Nothing is ever sent, so this ends with an error when the sender is dropped.
            let _ = executor::block_on(task.changed())?;
        }
        Ok(())
    }
}
