//! Keeps a panic in a network task from aborting the process, and from passing unnoticed (docs/decisions/0075).

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::watch;

use crate::runtime::process::PerProcess;

/// The place and message of the latest panic in a task.
static LATEST: PerProcess<watch::Sender<String>> = PerProcess::new(watch::Sender::default);

/// Starts recording the panics of tasks. The extension has its own standard library, so no other library is affected.
pub fn install_hook() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Outside a task, the panic becomes an exception of the Python call that caused it.
        if tokio::task::try_id().is_none() {
            return default(panic);
        }
        // The default hook would add a backtrace without symbols, as it does for any panic during unwinding.
        let text = format!("a network task {panic}").replace('\n', " ");
        let _ = writeln!(std::io::stderr(), "{text}");
        LATEST.send_replace(text);
    }));
}

/// Tells of the panics in tasks since its creation. iroh does not say which endpoint a task serves, so it covers all.
#[derive(Debug)]
pub struct PanicWatch(watch::Receiver<String>);

impl PanicWatch {
    /// Starts watching.
    pub fn start() -> Self {
        Self(LATEST.subscribe())
    }

    /// Describes the latest panic, if there has been one.
    pub fn latest(&self) -> Option<String> {
        let latest = self.0.borrow();
        latest.has_changed().then(|| latest.clone())
    }

    /// Waits for a panic, and describes it.
    pub async fn wait(mut self) -> String {
        let _ = self.0.changed().await; // the sender is never dropped
        self.0.borrow().clone()
    }
}

/// Runs `work` so that a panic within it poisons no lock.
///
/// QUIC's destructors panic if their lock is poisoned, and a second panic during unwinding aborts the process. As the
/// documentation of `Mutex` says, a lock is not poisoned if the thread was already unwinding when it took the lock. So
/// `work` runs in a destructor, during an unwinding that is started for this purpose. That takes some microseconds,
/// which nested calls save.
pub fn without_poisoning<T>(work: impl FnOnce() -> T) -> T {
    if std::thread::panicking() {
        return work();
    }
    let mut outcome = None;
    let _ = catch_unwind(AssertUnwindSafe(|| {
        let run = || outcome = Some(catch_unwind(AssertUnwindSafe(work)));
        let _runs_while_unwinding = OnDrop(Some(run));
        resume_unwind(Box::new(())) // unlike `panic!`, this calls no hook
    }));
    match outcome.expect("unwinding runs the destructor") {
        Ok(result) => result,
        Err(panic) => resume_unwind(panic),
    }
}

struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        if let Some(action) = self.0.take() {
            action();
        }
    }
}

/// A place where tests can inject a panic. QUIC calls each while it holds a lock.
#[derive(Debug, Clone, Copy)]
pub enum Place {
    /// The start of a handshake, under the endpoint's lock.
    Handshake = 1,
    /// The arrival of an acknowledgement, in a connection's driver.
    Acknowledgement,
}

/// The `Place` that is to panic, or 0.
static INJECTED: AtomicU8 = AtomicU8::new(0);

impl Place {
    /// Makes the next task that passes this place panic.
    pub fn inject_panic(self) {
        INJECTED.store(self as u8, Ordering::Relaxed);
    }

    /// Panics if a test has asked for that.
    pub fn pass(self) {
        if INJECTED.load(Ordering::Relaxed) == self as u8 {
            INJECTED.store(0, Ordering::Relaxed);
            panic!("injected by a test");
        }
    }
}
