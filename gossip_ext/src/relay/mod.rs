//! Relays: being one, using them, and going on when one dies.

pub mod access;
pub mod client;
pub mod loss;
pub mod probe;
pub mod replacement;
pub mod server;
