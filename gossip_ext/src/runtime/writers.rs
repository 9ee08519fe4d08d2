//! Wakes the writer tasks of connections and swarms that have newly queued data.
//!
//! Waking a task from another thread costs a system call, so senders only list their writer, and one wake-up serves all
//! that were listed in the meantime. An idle network thread is so quick that it would still wake, and send a packet, for
//! each message of a burst. So Python can announce a burst with [`begin_batch`]. Its first message is sent at once, and
//! the others at [`end_batch`], or after [`MAX_BATCH_WAIT`] if that is sooner.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::runtime::mode;
use crate::runtime::process::PerProcess;

/// How long the messages of a batch wait for its end. tokio's timer adds up to a millisecond.
const MAX_BATCH_WAIT: Duration = Duration::from_millis(1);

/// There is no batch.
const NONE: u8 = 0;
/// A batch has begun, and its first message has not woken the network thread yet.
const BEGUN: u8 = 1;
/// The network thread will look at the list within [`MAX_BATCH_WAIT`], so senders do not wake it.
const COLLECTING: u8 = 2;

#[derive(Default)]
struct State {
    /// The writers with newly queued data. The dirty flag of each ensures that it is listed only once.
    dirty: Mutex<Vec<Arc<dyn Writer>>>,
    added: Notify,
    /// Senders list their writer before they read this, and whoever ends `COLLECTING` looks at the list afterwards. So
    /// no writer is overlooked.
    batch: AtomicU8,
}

static STATE: PerProcess<State> = PerProcess::new(State::default);

/// A connection or swarm that has a writer task on the runtime.
pub trait Writer: Send + Sync {
    /// Sets the dirty flag. Returns true if it was not set before.
    fn mark_dirty(&self) -> bool;
    /// Clears the dirty flag and wakes the writer task.
    fn wake_writer(&self);
}

fn dirty() -> MutexGuard<'static, Vec<Arc<dyn Writer>>> {
    STATE.dirty.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Changes the state of the batch if it is `from`, and returns whether it was.
fn advance_batch(from: u8, to: u8) -> bool {
    STATE
        .batch
        .compare_exchange(from, to, Ordering::SeqCst, Ordering::SeqCst)
        .is_ok()
}

/// The task that wakes the listed writers from inside the runtime.
pub async fn run() {
    loop {
        let added = STATE.added.notified();
        if STATE.batch.load(Ordering::SeqCst) != COLLECTING {
            added.await;
        } else if tokio::time::timeout(MAX_BATCH_WAIT, added).await.is_err() {
            if !dirty().is_empty() {
                wake_listed(); // the burst goes on
                continue;
            }
            advance_batch(COLLECTING, NONE); // the program is busy with something else
        }
        advance_batch(BEGUN, COLLECTING);
        wake_listed();
    }
}

/// Wakes the listed writers now.
pub fn wake_listed() {
    let writers = std::mem::take(&mut *dirty());
    for writer in writers {
        writer.wake_writer();
    }
}

/// Arranges for the writer task of this connection or swarm to be woken.
pub fn schedule<W: Writer + 'static>(writer: &Arc<W>) {
    if writer.mark_dirty() {
        let mut dirty = dirty();
        let first = dirty.is_empty();
        dirty.push(writer.clone());
        drop(dirty);
        if first && STATE.batch.load(Ordering::SeqCst) != COLLECTING && mode::is_running() {
            STATE.added.notify_one();
        }
    }
}

/// Begins a batch, unless one has begun already. If this returns true, the caller must call [`end_batch`] soon.
pub fn begin_batch() -> bool {
    mode::is_running() && advance_batch(NONE, BEGUN)
}

/// Ends the batch, if there is one, and sends its messages.
pub fn end_batch() {
    if STATE.batch.swap(NONE, Ordering::SeqCst) == COLLECTING && !dirty().is_empty() {
        STATE.added.notify_one();
    }
}
