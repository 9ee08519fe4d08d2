//! The counters of an endpoint since it was bound, and of a swarm since it was joined.

use std::sync::atomic::{AtomicU64, Ordering};

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Adds `n`. Relaxed ordering suffices, because readers need no ordering with other memory.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

macro_rules! counters {
    ($(#[$what:meta])* $group:ident { $($(#[$doc:meta])* $name:ident,)* }) => {
        $(#[$what])*
        #[derive(Debug, Default)]
        pub struct $group {
            $($(#[$doc])* pub $name: Counter,)*
        }

        impl $group {
            /// Returns every counter with its name.
            pub fn read(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name.get()),)*]
            }
        }
    };
}

counters! {
    /// The counters of an endpoint. `Endpoint.counters` reports them under these field names.
    Counters {
        /// Incoming connections that were admitted.
        accepted,
        /// Incoming dials that were not answered, because there was no time for their handshakes.
        dials_turned_away,
        /// Outgoing connections that were established.
        dialled,
        /// Connections closed with code 32.
        refused_not_admitted,
        /// Connections closed with code 33.
        refused_banned,
        /// Invalid frames, which close the connection with code 16, 17 or 18.
        bad_frames,
        /// Connections closed with code 37.
        stream_timeouts,
        /// Connections closed with code 39.
        frame_timeouts,
        /// Connections closed with code 36.
        second_streams,
        /// Frames read.
        frames_in,
        /// Frames handed to QUIC.
        frames_out,
        /// Stream bytes read, headers included.
        bytes_in,
        /// Stream bytes handed to QUIC, headers included.
        bytes_out,
        /// Stream bytes that compression has saved in sending.
        compression_saved_bytes,
        /// Times that the inbox went from empty to not empty.
        wakeups,
        /// Items handed to Python.
        drained_items,
        /// Sends refused because a lane was full. A fan-out counts each such member.
        lane_full,
        /// Datagrams put in the inbox.
        datagrams_in,
        /// Datagrams handed to QUIC.
        datagrams_out,
        /// Datagrams dropped here because Python was behind.
        datagrams_dropped,
        /// Connections that switched from a relay to a direct path.
        paths_to_direct,
        /// Connections that switched from a direct path to a relay.
        paths_to_relay,
        /// Connections closed because their relay was lost while another was available, or their socket was replaced.
        relay_cut,
        /// Datagrams not sent because the connection's QUIC buffer was full.
        datagrams_full,
        /// Datagrams not sent because they were above the limit of that connection's path.
        datagrams_too_large,
        /// Datagrams not sent because the peer accepts none.
        datagrams_unsupported,
        /// Outgoing gossip dials that failed.
        gossip_dials_failed,
        /// Gossip connections closed because their peer was removed, denied or blocked.
        gossip_cut,
        /// Gossip connections closed because their peer stopped reading or responding.
        gossip_stalled,
        /// Gossip connections closed because they were unused.
        gossip_unused,
        /// Gossip connections ended because they had no direct path.
        gossip_relayed,
    }
}

counters! {
    /// The gossip counters over all swarms, which `Endpoint.counters` adds while the endpoint gossips.
    Traffic {
        /// Control messages received.
        gossip_control_in,
        /// Control messages sent.
        gossip_control_out,
        /// Bytes of control messages received.
        gossip_control_bytes_in,
        /// Bytes of control messages sent.
        gossip_control_bytes_out,
        /// Payloads received, duplicates included.
        gossip_data_in,
        /// Payloads sent or forwarded, once for each neighbour.
        gossip_data_out,
        /// Bytes of payloads received.
        gossip_data_bytes_in,
        /// Bytes of payloads sent or forwarded.
        gossip_data_bytes_out,
        /// Neighbours gained.
        gossip_neighbours_up,
        /// Neighbours lost.
        gossip_neighbours_down,
    }
}

counters! {
    /// The counters of one swarm. `Swarm.counters` reports them under these field names, along with some gauges.
    SwarmCounters {
        /// Batches broadcast.
        batches_out,
        /// Events in the broadcast batches.
        events_out,
        /// Events that were broadcast as a reference.
        references_out,
        /// Heads broadcast.
        heads_out,
        /// Valid new batches received.
        batches_in,
        /// Events in the valid new batches.
        events_in,
        /// Valid heads received.
        heads_in,
        /// Bytes of payloads received, valid or not.
        bytes_in,
        /// Bytes of batches and heads broadcast.
        bytes_out,
        /// Times that received messages were dropped because the program did not keep up.
        lagged,
        /// Messages that could not be parsed.
        malformed,
        /// Batches that belong to another topic.
        wrong_topic,
        /// Messages with an invalid signature.
        bad_signature,
        /// Compressed messages that were damaged or too large.
        bad_compression,
        /// Messages whose signer or publisher is not allowed.
        not_allowed,
        /// Batches that contradict their signer's hash chain.
        bad_chain,
        /// Batches that are duplicates or belong to a finished epoch.
        stale,
        /// Batches above their publisher's rate limit.
        over_rate,
        /// Neighbours gained.
        neighbours_up,
        /// Neighbours lost.
        neighbours_down,
        /// Publishes refused because the queue was full.
        publish_full,
        /// Bytes of all messages sent to neighbours, forwarded ones included.
        sent_bytes,
        /// Messages not sent to a neighbour because its queue was full.
        unsent,
        /// Chunks broadcast.
        chunks_out,
        /// Valid chunks received.
        chunks_in,
        /// Bytes by which compression shrank the messages received.
        compression_saved_bytes_in,
        /// Bytes by which compression shrank the messages broadcast.
        compression_saved_bytes_out,
    }
}
