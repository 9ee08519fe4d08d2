//! The extension module `broker._gossip_ext`. Its Python interface is documented in `broker/_gossip_ext.pyi`.
//!
//! The modules are layers. Each imports only those to its left:
//!
//! ```text
//! wire <- runtime <- net <- relay, gossip <- endpoint <- python
//! ```
//!
//! `cargo test` compiles only `wire`, which saves a second build of the rest. The other layers are tested from Python.

#![deny(missing_docs)]
#![deny(unsafe_code)]
#![cfg_attr(test, allow(dead_code))] // some items of `wire` are used only by the other layers

#[cfg(not(test))]
mod endpoint;
#[cfg(not(test))]
mod gossip;
#[cfg(not(test))]
mod net;
#[cfg(not(test))]
mod python;
#[cfg(not(test))]
mod relay;
#[cfg(not(test))]
mod runtime;
mod wire;

#[cfg(test)]
#[path = "../tests/pure/mod.rs"]
mod tests;

/// The Rust extension of `broker`: iroh endpoints, framed streams, gossip swarms and relays.
#[cfg(not(test))]
#[pyo3::pymodule]
mod _gossip_ext {
    #[pymodule_export]
    use crate::python::batch::{event_hash, open_batch, run_parts, topic_id};
    #[pymodule_export]
    use crate::python::compress::{compress, decompress};
    #[pymodule_export]
    use crate::python::diagnostics::Diagnostics;
    #[pymodule_export]
    use crate::python::endpoint::{Endpoint, arrived};
    #[pymodule_export]
    use crate::python::fanout::{Frames, Group};
    #[pymodule_export]
    use crate::python::keys::{generate_secret, is_node_id, node_id, sign, verify};
    #[pymodule_export]
    use crate::python::pieces::{
        decode_pieces, fingerprints, hash_pieces, pack_pieces, unpack_pieces,
    };
    #[pymodule_export]
    use crate::python::proxy::proxy_for;
    #[pymodule_export]
    use crate::python::relay::Relay;
    #[pymodule_export]
    use crate::python::runtime::{
        begin_batch, drive, end_batch, forget, run_driving, runtime_stats, start_thread,
    };
    #[pymodule_export]
    use crate::python::stats::{ConnectionStats, Overview};
    #[pymodule_export]
    use crate::python::swarm::Swarm;
    #[pymodule_export]
    use crate::python::upload::compress_upload;
    #[pymodule_export]
    use crate::python::vouch::{Voucher, set_relay_grounds};

    use pyo3::prelude::*;

    use crate::python::inbox;
    use crate::wire::outbox;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::runtime::panics::install_hook();
        crate::python::runtime::register_fork_hook(module.py())
    }

    #[pymodule_export]
    const OPENED: u8 = inbox::OPENED;
    #[pymodule_export]
    const FRAMES: u8 = inbox::FRAMES;
    #[pymodule_export]
    const CLOSED: u8 = inbox::CLOSED;
    #[pymodule_export]
    const DRAINED: u8 = inbox::DRAINED;
    #[pymodule_export]
    const ACTIVE: u8 = inbox::ACTIVE;
    #[pymodule_export]
    const DIAL_FAILED: u8 = inbox::DIAL_FAILED;
    #[pymodule_export]
    const DATAGRAM: u8 = inbox::DATAGRAM;
    #[pymodule_export]
    const NEIGHBOUR: u8 = inbox::NEIGHBOUR;
    #[pymodule_export]
    const BATCH: u8 = inbox::BATCH;
    #[pymodule_export]
    const HEAD: u8 = inbox::HEAD;
    #[pymodule_export]
    const HUB_BATCH: u8 = inbox::HUB_BATCH;
    #[pymodule_export]
    const SWARM_DRAINED: u8 = inbox::SWARM_DRAINED;
    #[pymodule_export]
    const FAILED: u8 = inbox::FAILED;
    #[pymodule_export]
    const CALLS: usize = outbox::CALLS;
    #[pymodule_export]
    const TOPICS: usize = outbox::TOPICS;
    #[pymodule_export]
    const OPT_LEVEL: &str = env!("OPT_LEVEL");
}
