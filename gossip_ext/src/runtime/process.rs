//! Fork safety. A forked child has copies of all objects but only one thread, and its descriptors refer to the parent's
//! kernel objects. A child that touches the parent's epoll instance or locks disturbs the parent or blocks forever. The
//! child therefore starts with fresh statics and leaves inherited objects alone: using one is an error, and dropping
//! one leaks it.
//!
//! Only forks that Python reports through `os.register_at_fork` are detected.

use std::ops::Deref;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::runtime::error::{Error, Result};

/// The number of forks between the program's first process and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// A lazily initialised static of which each forked child gets a fresh instance.
#[derive(Debug)]
pub struct PerProcess<T: 'static> {
    make: fn() -> T,
    value: OnceLock<T>,
    child: OnceLock<Box<Self>>,
}

impl<T> PerProcess<T> {
    /// Creates a static that `make` initialises on first use in each process.
    pub const fn new(make: fn() -> T) -> Self {
        Self {
            make,
            value: OnceLock::new(),
            child: OnceLock::new(),
        }
    }
}

impl<T> Deref for PerProcess<T> {
    type Target = T;

    fn deref(&self) -> &T {
        let mut own = self;
        for _ in 0..FORKS.load(Ordering::Relaxed) {
            own = own.child.get_or_init(|| Box::new(Self::new(self.make)));
        }
        own.value.get_or_init(own.make)
    }
}

/// Identifies the process that owns an object's tasks and sockets.
#[derive(Debug)]
pub struct OwningProcess(u32);

impl OwningProcess {
    /// Returns the identity of the current process.
    pub fn current() -> Self {
        Self(FORKS.load(Ordering::Relaxed))
    }

    /// Returns whether the owner is the current process.
    pub fn is_current(&self) -> bool {
        self.0 == FORKS.load(Ordering::Relaxed)
    }

    /// Fails with [`Error::Forked`] unless the owner is the current process.
    pub fn check(&self) -> Result<()> {
        self.is_current().then_some(()).ok_or(Error::Forked)
    }
}

/// Records a fork and reseeds the random number generator. Call it in the child, immediately after the fork.
pub fn on_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    // Otherwise the child would generate the same keys and connection ids as its parent and siblings.
    if rand::rng().reseed().is_err() {
        std::process::abort(); // the system has no randomness; the generator itself aborts in that case too
    }
}
