//! The process's only tokio runtime, and the two ways to run it: on a dedicated thread, or on the event loop's thread.
//!
//! It is a current-thread runtime. One thread measured better than two in both latency and throughput
//! (docs/decisions/0002), and it lets asyncio and tokio share a thread. A forked child gets its own runtime
//! (`process.rs`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::runtime::error::{Error, Result};
use crate::runtime::fd::{RawFd, Watch};
use crate::runtime::mode;
use crate::runtime::panics::without_poisoning;
use crate::runtime::process::PerProcess;
use crate::runtime::signal;
use crate::runtime::spin;
use crate::runtime::writers;

/// The scheduler passes that `drive` adds while bursts are being sent. With fewer, turns gained nothing
/// (docs/decisions/0044).
const EXTRA_PASSES: usize = 2;

/// The runtime and its process-wide state.
#[derive(Default)]
struct State {
    runtime: OnceLock<std::result::Result<Runtime, String>>,
    thread: OnceLock<()>,
    /// Set when an inbox becomes non-empty, or stays so after a drain; cleared when `drive` returns for it. It is
    /// edge-triggered so that an inbox that nobody drains cannot turn `drive` into a busy loop.
    inbox_ready: AtomicBool,
    arrived: Notify,
    idle: Notify,
    sending_bursts: AtomicBool,
    /// The descriptor that `drive` was asked to keep. Registering it for each wait would cost two system calls.
    retained_watch: Mutex<Option<Watch>>,
}

static STATE: PerProcess<State> = PerProcess::new(State::default);

/// Returns the runtime, creating it on first use.
pub fn runtime() -> Result<&'static Runtime> {
    let built = STATE.runtime.get_or_init(|| {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("broker-blocking")
            .on_thread_park(|| STATE.idle.notify_waiters())
            .build()
            .map_err(|error| error.to_string())?;
        runtime.spawn(writers::run());
        Ok(runtime)
    });
    built
        .as_ref()
        .map_err(|text| Error::Os(std::io::Error::other(text.clone())))
}

/// Waits until the sockets are empty, and neither a task nor an event loop that shares the thread has anything to do.
pub async fn idle() {
    // Waking a task keeps the runtime from parking, and so from polling the sockets. This makes up for that.
    tokio::task::yield_now().await;
    STATE.idle.notified().await;
}

/// Returns the CPU time that the calling thread has used.
pub fn cpu_time() -> Duration {
    cpu_time::ThreadTime::now().as_duration()
}

/// Makes `drive` return because an inbox has items for Python.
pub fn notify_inbox_ready() {
    STATE.inbox_ready.store(true, Ordering::Release);
    STATE.arrived.notify_waiters();
}

/// Records whether connections are taking turns to send bursts.
pub fn set_sending_bursts(sending: bool) {
    STATE.sending_bursts.store(sending, Ordering::Relaxed);
}

/// Returns tokio's statistics for the runtime, which all endpoints share.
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

/// Runs a future to completion on the calling thread.
pub fn block_on<F: Future>(future: F) -> Result<F::Output> {
    writers::wake_listed();
    Ok(run(runtime()?, future))
}

/// Runs the runtime's tasks until the future completes. Nothing else may run them, or a panic could abort the process.
pub fn run<F: Future>(runtime: &Runtime, future: F) -> F::Output {
    without_poisoning(|| runtime.block_on(future))
}

/// Runs the runtime on a dedicated thread. A second call does nothing.
pub fn start_thread() -> Result<()> {
    mode::set_threaded();
    let runtime = runtime()?;
    let mut failed = None;
    STATE.thread.get_or_init(|| {
        let thread = std::thread::Builder::new().name("broker-net".to_owned());
        if let Err(error) = thread.spawn(move || run(runtime, std::future::pending::<()>())) {
            failed = Some(error);
        }
    });
    failed.map_or(Ok(()), |error| Err(error.into()))
}

fn retained_watch() -> MutexGuard<'static, Option<Watch>> {
    STATE
        .retained_watch
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

/// Stops watching a descriptor that `drive` was asked to keep. Call it before the descriptor is closed.
pub fn forget(fd: RawFd) {
    retained_watch().take_if(|watch| watch.fd() == fd);
}

/// Runs the runtime until an inbox has items, `fd` is readable, a signal arrives or the timeout expires. Returns
/// whether `fd` is readable.
pub async fn run_turn(fd: RawFd, timeout: Option<Duration>, keep: bool) -> Result<bool> {
    writers::wake_listed();
    let before = retained_watch()
        .take()
        .filter(|watch| keep && watch.fd() == fd);
    let watch = match before {
        Some(watch) => watch,
        None => Watch::new(fd)?,
    };
    watch.is_readable(); // clears stale readiness, so that data the program has already read does not end this wait
    wait(&watch, timeout).await?;
    for _ in 0..EXTRA_PASSES {
        if STATE.sending_bursts.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
    }
    let readable = watch.is_readable();
    if keep {
        // Registering an epoll instance makes the kernel walk all its descriptors: 0.1 ms per 1,000 sockets.
        *retained_watch() = Some(watch);
    }
    Ok(readable)
}

async fn wait(watch: &Watch, timeout: Option<Duration>) -> Result<()> {
    // Created before the check, because `notify_waiters` only reaches futures that already exist.
    let arrived = STATE.arrived.notified();
    if STATE.inbox_ready.swap(false, Ordering::AcqRel) || timeout == Some(Duration::ZERO) {
        // One scheduler pass runs the ready tasks (writers, then QUIC's drivers, which send) and polls the sockets.
        tokio::task::yield_now().await;
        return Ok(());
    }
    let began = Instant::now();
    let inbox_ready = || STATE.inbox_ready.swap(false, Ordering::AcqRel) || watch.is_readable();
    if spin::wait(timeout, inbox_ready).await {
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
            STATE.inbox_ready.store(false, Ordering::Release);
            Ok(())
        }
        ready = watch.readable() => ready.map_err(Error::from),
        signal = signal::wait_for_signal() => signal,
        () = limit => Ok(()),
    }
}
