//! What a forked child must not share with its parent. It has copies of all objects, but only one thread, and behind the
//! descriptors is what the parent has: the child that touches an epoll instance or a lock of the parent's harms it, or waits
//! for ever. So the child begins anew, and what it has inherited is left alone: used, it is an error; dropped, it stays.
//!
//! Python tells of a fork (`os.register_at_fork`). Not here: forks that Python does not know of.

use std::ops::Deref;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::runtime::error::{Error, Result};

/// How many forks lie between the first process of this program and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// A static of which a forked child has its own, made on first use.
#[derive(Debug)]
pub struct PerProcess<T: 'static> {
    make: fn() -> T,
    value: OnceLock<T>,
    child: OnceLock<Box<Self>>,
}

impl<T> PerProcess<T> {
    /// Made by this.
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

/// Whose tasks and sockets something has.
#[derive(Debug)]
pub struct Home(u32);

impl Home {
    /// This process's.
    pub fn here() -> Self {
        Self(FORKS.load(Ordering::Relaxed))
    }

    /// Whether they are this process's.
    pub fn is_here(&self) -> bool {
        self.0 == FORKS.load(Ordering::Relaxed)
    }

    /// The same, or an error that says what to do.
    pub fn check(&self) -> Result<()> {
        self.is_here().then_some(()).ok_or(Error::Forked)
    }
}

/// Records a fork and reseeds the random number generator. Call it in the child, immediately after the fork.
pub fn on_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    // The copy would draw the numbers that the parent and its other children draw: keys, and names of connections.
    if rand::rng().reseed().is_err() {
        std::process::abort(); // as the generator itself does: the system has no randomness
    }
}
