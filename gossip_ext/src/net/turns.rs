//! Lets connections send their bursts of events one after the other, so that each receiver wakes less often.
//!
//! QUIC's driver sends 20 packets and then goes to the back of the runtime's queue, so bursts that are written together
//! reach every receiver in many small parts. Here a writer holds its burst back until the connection before it has
//! stopped sending, for whatever reason. Nothing waits for a peer or a timer (docs/decisions/0044).

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use crate::net::connection::Link;
use crate::runtime::executor;
use crate::runtime::process::PerProcess;
use crate::runtime::writers::Writer;

/// Fewer bytes need no turn, because QUIC's driver sends them in one go.
const MIN_BURST_BYTES: usize = 28 * 1024;

/// The packets after which the next turn begins, even if the connection is still sending: about 1 MiB.
const MAX_TURN_PACKETS: u64 = 750;

/// How often a writer is told to wait before it sends out of turn. It asks whenever it gets more data, so bursts do not
/// starve while small writes or Python keep the thread busy. A connection also has this count during its turn.
const MAX_REFUSALS: u8 = 8;

/// The connection whose turn it is, followed by those that wait. Each is listed at most once.
static QUEUE: PerProcess<Mutex<VecDeque<Arc<Link>>>> = PerProcess::new(Mutex::default);

fn queue() -> MutexGuard<'static, VecDeque<Arc<Link>>> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether a writer must hold back this many bytes of events. If so, it is woken when its turn begins.
pub fn must_wait(link: &Arc<Link>, bytes: usize) -> bool {
    let refusals = &link.refusals;
    if bytes < MIN_BURST_BYTES || refusals.load(Ordering::Relaxed) == MAX_REFUSALS {
        return false;
    }
    if refusals.fetch_add(1, Ordering::Relaxed) == 0 {
        let mut queue = queue();
        queue.push_back(link.clone());
        if queue.len() == 1 {
            refusals.store(MAX_REFUSALS, Ordering::Relaxed);
            executor::set_sending_bursts(true);
            tokio::spawn(give_turns(link.clone()));
            return false;
        }
    }
    true
}

/// Passes the turn on from `link` until the queue is empty.
async fn give_turns(mut link: Arc<Link>) {
    loop {
        wait_while_sending(&link).await;
        link.refusals.store(0, Ordering::Relaxed);
        queue().pop_front();
        let Some(next) = queue().front().cloned() else {
            executor::set_sending_bursts(false);
            return;
        };
        link = next;
        link.refusals.store(MAX_REFUSALS, Ordering::Relaxed);
        link.wake_writer();
        run_ready_tasks().await; // the writer, which wakes QUIC's driver
    }
}

/// Waits until QUIC's driver has had the chance to send stream data and sent none, or the turn is used up.
async fn wait_while_sending(link: &Link) {
    let packets = || link.quic.stats().frame_tx.stream;
    let mut sent = packets();
    let limit = sent + MAX_TURN_PACKETS;
    loop {
        run_ready_tasks().await;
        if packets() == sent {
            read_acknowledgements().await;
        }
        let before = std::mem::replace(&mut sent, packets());
        if sent == before || sent >= limit {
            return;
        }
    }
}

/// Lets the acknowledgements that have already arrived open the connection's windows.
async fn read_acknowledgements() {
    tokio::task::yield_now().await; // polls the sockets
    // They pass through QUIC's endpoint, the connection's driver and its writer.
    for _ in 0..3 {
        run_ready_tasks().await;
    }
}

/// Lets every task that is ready run once. tokio's `yield_now` would also end the scheduler's pass, so that a busy
/// event loop would run between any two steps of a turn.
async fn run_ready_tasks() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
