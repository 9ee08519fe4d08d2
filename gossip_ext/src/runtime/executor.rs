//! The one tokio runtime of the process, and the two ways to run it: a thread of its own, or the event loop's thread.
//!
//! It is a current_thread runtime: measured, one thread beat two in latency and throughput (docs/decisions), and it is
//! what lets asyncio and tokio share a thread. A forked child has a runtime of its own (process.rs).

use std::collections::HashMap;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::Interest;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::runtime::error::{Error, Result};
use crate::runtime::fd::{self, Watch};
use crate::runtime::process::PerProcess;
use crate::runtime::signal;
use crate::runtime::spin;

/// All that is one for the process.
#[derive(Default)]
struct State {
    runtime: OnceLock<std::result::Result<Runtime, String>>,
    /// `drive` is running; `drive` is how this process runs the runtime.
    driving: AtomicBool,
    driven: AtomicBool,
    /// `start_thread` was called; the thread is there.
    threaded: AtomicBool,
    thread: OnceLock<()>,
    /// Set when an inbox gets its first item (or keeps some after a drain), cleared when `drive` returns for it. News and
    /// not a count of full inboxes: one that nobody drains (yet, or any more) must not turn `drive` into a busy loop.
    news: AtomicBool,
    arrived: Notify,
    /// Connections and swarms whose writer has something new. One entry each at most (its flag sees to that).
    dirty: Mutex<Vec<Arc<dyn Writer>>>,
    dirty_added: Notify,
    /// The descriptor that `drive` was told to keep. To watch it anew for each wait would be two system calls a wait.
    kept: Mutex<Option<Watch>>,
}

static STATE: PerProcess<State> = PerProcess::new(State::default);

/// Something with a writer task on the runtime: a connection, a swarm.
pub trait Writer: Send + Sync {
    /// True when this call made it dirty.
    fn mark_dirty(&self) -> bool;
    /// Lets the writer look at its queue.
    fn wake_writer(&self);
}

/// The runtime, started on first use.
pub fn runtime() -> Result<&'static Runtime> {
    let built = STATE.runtime.get_or_init(|| {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("broker-blocking")
            .build()
            .map_err(|error| error.to_string())?;
        runtime.spawn(wake_writers());
        Ok(runtime)
    });
    built
        .as_ref()
        .map_err(|text| Error::Os(std::io::Error::other(text.clone())))
}

/// Waking a task from another thread costs a system call each. So senders only note whose it is, one wake-up serves
/// all that were noted meanwhile, and the writers are woken from inside.
async fn wake_writers() {
    loop {
        STATE.dirty_added.notified().await;
        wake_dirty();
    }
}

fn wake_dirty() {
    let writers = std::mem::take(&mut *STATE.dirty.lock().unwrap_or_else(PoisonError::into_inner));
    for writer in writers {
        writer.wake_writer();
    }
}

/// Notes that this connection or swarm has something to write.
pub fn kick<W: Writer + 'static>(writer: &Arc<W>) {
    if writer.mark_dirty() {
        let mut dirty = STATE.dirty.lock().unwrap_or_else(PoisonError::into_inner);
        let first = dirty.is_empty();
        dirty.push(writer.clone());
        drop(dirty);
        // Between two calls of `drive` nobody runs the runtime, and the next call looks here first. Sequentially consistent
        // on both sides: either this sees that it is running, or it sees what was pushed above.
        if first && (!STATE.driven.load(Ordering::SeqCst) || STATE.driving.load(Ordering::SeqCst)) {
            STATE.dirty_added.notify_one();
        }
    }
}

/// An inbox has something for Python.
pub fn announce() {
    STATE.news.store(true, Ordering::Release);
    STATE.arrived.notify_waiters();
}

/// What tokio tells of the runtime, all endpoints together.
pub fn runtime_stats() -> Result<HashMap<&'static str, f64>> {
    let metrics = runtime()?.metrics();
    let workers = 0..metrics.num_workers();
    let busy = |worker| metrics.worker_total_busy_duration(worker).as_secs_f64();
    let parks = |worker| metrics.worker_park_count(worker);
    Ok(HashMap::from([
        ("workers", workers.len() as f64),
        ("alive_tasks", metrics.num_alive_tasks() as f64),
        ("queue_depth", metrics.global_queue_depth() as f64),
        ("busy_seconds", workers.clone().map(busy).sum()),
        ("parks", workers.map(parks).sum::<u64>() as f64),
    ]))
}

/// Runs one of our own futures to its end on the calling thread.
pub fn block_on<F: Future>(future: F) -> Result<F::Output> {
    wake_dirty();
    Ok(runtime()?.block_on(future))
}

/// Runs the runtime on a thread of its own.
pub fn start_thread() -> Result<()> {
    STATE.threaded.store(true, Ordering::SeqCst);
    STATE.driven.store(false, Ordering::SeqCst);
    let runtime = runtime()?;
    let mut failed = None;
    STATE.thread.get_or_init(|| {
        let thread = std::thread::Builder::new().name("broker-net".to_owned());
        if let Err(error) = thread.spawn(move || runtime.block_on(std::future::pending::<()>())) {
            failed = Some(error);
        }
    });
    failed.map_or(Ok(()), |error| Err(error.into()))
}

/// Marks the start of a `drive` call. Fails if another thread is inside one.
pub fn begin_drive() -> Result<()> {
    if STATE.driving.swap(true, Ordering::SeqCst) {
        return Err(Error::Busy);
    }
    STATE
        .driven
        .store(!STATE.threaded.load(Ordering::Relaxed), Ordering::SeqCst);
    Ok(())
}

/// Marks the end of a `drive` call.
pub fn end_drive() {
    STATE.driving.store(false, Ordering::SeqCst);
}

fn kept() -> MutexGuard<'static, Option<Watch>> {
    STATE.kept.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends the watch on a descriptor that was kept and is about to be closed.
pub fn forget(fd: RawFd) {
    kept().take_if(|watch| watch.as_raw_fd() == fd);
}

pub async fn turn(fd: RawFd, timeout: Option<Duration>, keep: bool) -> Result<bool> {
    wake_dirty();
    let before = kept()
        .take()
        .filter(|watch| keep && watch.as_raw_fd() == fd);
    let watch = match before {
        Some(watch) => watch,
        None => fd::watch(fd)?,
    };
    seen(&watch); // what the program has read since the last turn is not to end this wait
    wait(&watch, timeout).await?;
    let readable = seen(&watch);
    if keep {
        // To watch an epoll instance anew the kernel walks all its descriptors: 0.1 ms for each 1,000 sockets.
        *kept() = Some(watch);
    }
    Ok(readable)
}

/// Whether it is readable. tokio is told the edge alone, and remembers it until a look here finds nothing.
fn seen(watch: &Watch) -> bool {
    let look = |_: &_| {
        let mut fds = [PollFd::new(watch, PollFlags::IN)];
        match poll(&mut fds, Some(&Timespec::default())) {
            Ok(0) => Err(std::io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    };
    watch.try_io(Interest::READABLE, look).is_ok()
}

async fn wait(watch: &Watch, timeout: Option<Duration>) -> Result<()> {
    // Made before the check: notify_waiters reaches every future that exists.
    let arrived = STATE.arrived.notified();
    if STATE.news.swap(false, Ordering::AcqRel) || timeout == Some(Duration::ZERO) {
        // One turn: it runs what is ready (writers, then QUIC's drivers, which send) and polls the sockets.
        tokio::task::yield_now().await;
        return Ok(());
    }
    let began = Instant::now();
    let news = || STATE.news.swap(false, Ordering::AcqRel) || seen(watch);
    if spin::wait(timeout, news).await {
        return Ok(());
    }
    let limit = async {
        match timeout {
            Some(limit) => tokio::time::sleep(limit.saturating_sub(began.elapsed())).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = arrived => {
            STATE.news.store(false, Ordering::Release);
            Ok(())
        }
        ready = watch.readable() => ready.map(|_| ()).map_err(Error::from),
        signal = signal::arrived() => signal,
        () = limit => Ok(()),
    }
}
