//! The iroh endpoints ("sockets") behind one endpoint of this crate.
//!
//! The first socket stays open until close, because its port is in tickets and address books. If it has to be replaced
//! (`endpoint/rebuild.rs`), a second socket takes over the relays and the dialling.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use iroh::metrics::SocketMetrics;

use crate::net::addresses::Candidates;
use crate::net::drain::Drain;
use crate::net::router::Router;
use crate::runtime::lock;

/// The number of the first socket.
pub const FIRST_SOCKET: u64 = 0;

/// One iroh endpoint.
#[derive(Debug, Clone)]
pub struct Socket {
    /// Identifies the socket within its endpoint.
    pub number: u64,
    /// The iroh endpoint.
    pub iroh: iroh::Endpoint,
    /// Whether another socket has taken over the relays.
    pub retired: Arc<AtomicBool>,
    /// Decides how the socket is closed, and ends the dials that hold it.
    pub drain: Arc<Drain>,
}

impl Socket {
    fn metrics(&self) -> Totals {
        totals(&self.iroh.metrics().socket)
    }
}

/// iroh's socket counters, under the names that Python uses.
pub type Totals = [(&'static str, u64); 12];

fn totals(socket: &SocketMetrics) -> Totals {
    [
        ("connections_opened", socket.num_conns_opened.get()),
        ("connections_closed", socket.num_conns_closed.get()),
        ("udp_datagrams_in", socket.recv_datagrams.get()),
        ("udp_batches_in", socket.recv_gro_datagrams.get()),
        ("holepunch_attempts", socket.holepunch_attempts.get()),
        ("relay_connects", socket.relay_conns_success.get()),
        ("relay_connects_failed", socket.relay_conns_failed.get()),
        ("relay_disconnects", socket.relay_conns_closed.get()),
        ("relay_bytes_in", socket.recv_data_relay.get()),
        ("relay_bytes_out", socket.send_relay.get()),
        (
            "direct_bytes_in",
            socket.recv_data_ipv4.get() + socket.recv_data_ipv6.get(),
        ),
        (
            "direct_bytes_out",
            socket.send_ipv4.get() + socket.send_ipv6.get(),
        ),
    ]
}

fn add(sum: &mut Totals, more: &Totals) {
    for ((_, sum), (_, more)) in sum.iter_mut().zip(more) {
        *sum += more;
    }
}

#[derive(Debug)]
struct ServedSocket {
    socket: Socket,
    /// `None` until the socket is served. Until then it accepts no connections.
    router: Option<Router>,
}

impl Drop for ServedSocket {
    fn drop(&mut self) {
        self.socket.drain.release();
    }
}

/// The sockets of an endpoint. Closing empties the table, because a UDP socket closes only when the last clone of its
/// iroh endpoint is dropped, and Python may hold the rest of the endpoint for longer.
#[derive(Debug)]
struct SocketTable {
    first: Option<ServedSocket>,
    replacement: Option<ServedSocket>,
    /// Replaced sockets that have not closed yet.
    leaving: Vec<ServedSocket>,
    /// The totals of the sockets that have closed.
    ended: Totals,
}

impl SocketTable {
    fn served(&self) -> impl Iterator<Item = &ServedSocket> {
        self.first
            .iter()
            .chain(&self.replacement)
            .chain(&self.leaving)
    }

    fn take(&mut self, number: u64) -> Option<ServedSocket> {
        let matches = |served: &mut ServedSocket| served.socket.number == number;
        let active = self
            .first
            .take_if(matches)
            .or_else(|| self.replacement.take_if(matches));
        active.or_else(|| self.leaving.extract_if(.., matches).next())
    }

    fn current(&self) -> Option<&ServedSocket> {
        self.replacement.as_ref().or(self.first.as_ref())
    }

    fn totals(&self) -> Totals {
        let mut sum = self.ended;
        self.served()
            .for_each(|served| add(&mut sum, &served.socket.metrics()));
        sum
    }
}

/// All sockets of one endpoint.
#[derive(Debug)]
pub struct Sockets(Mutex<SocketTable>);

impl Sockets {
    /// Creates the table with the endpoint's first socket.
    pub fn new(first: Socket) -> Self {
        Self(Mutex::new(SocketTable {
            ended: first.metrics().map(|(name, _)| (name, 0)),
            first: Some(ServedSocket {
                socket: first,
                router: None,
            }),
            replacement: None,
            leaving: Vec::new(),
        }))
    }

    /// Stores the router that serves the first socket.
    pub fn serve(&self, router: Router) {
        if let Some(first) = &mut lock(&self.0).first {
            first.router = Some(router);
        }
    }

    /// Returns the socket that uses the relays and dials; `None` after [`Self::release`].
    pub fn current(&self) -> Option<Socket> {
        lock(&self.0).current().map(|served| served.socket.clone())
    }

    /// Returns the sockets that are not being closed: the first, then its replacement.
    pub fn active(&self) -> Vec<Socket> {
        let table = lock(&self.0);
        let active = table.first.iter().chain(&table.replacement);
        active.map(|served| served.socket.clone()).collect()
    }

    /// Makes `socket` the current one, and returns the socket that it retires. The first socket stays open. The caller
    /// must close a retired replacement, and then call [`Self::remove`].
    pub fn replace(&self, socket: Socket, router: Router) -> Option<(Socket, Router)> {
        let mut table = lock(&self.0);
        let before = table.current().map(|served| {
            served.socket.retired.store(true, Ordering::Release);
            (served.socket.clone(), served.router.clone())
        });
        let replaced = table.replacement.replace(ServedSocket {
            socket,
            router: Some(router),
        });
        table.leaving.extend(replaced);
        before.and_then(|(socket, router)| Some((socket, router?)))
    }

    /// Removes a socket that has closed, and keeps its totals.
    pub fn remove(&self, number: u64) {
        let mut table = lock(&self.0);
        if let Some(served) = table.take(number) {
            add(&mut table.ended, &served.socket.metrics());
        }
    }

    /// Returns iroh's counters since bind, summed over all sockets.
    pub fn totals(&self) -> Totals {
        lock(&self.0).totals()
    }

    /// Returns how many connections to relays have ended.
    pub fn relay_disconnects(&self) -> u64 {
        let totals = self.totals();
        let found = totals.iter().find(|(name, _)| *name == "relay_disconnects");
        found.map_or(0, |(_, count)| *count)
    }

    /// Returns the local addresses of all sockets.
    pub fn bound(&self) -> Vec<SocketAddr> {
        let table = lock(&self.0);
        let bound = table
            .served()
            .flat_map(|served| served.socket.iroh.bound_sockets());
        bound.collect()
    }

    /// Returns the addresses at which the endpoint may be dialled.
    pub fn addrs(&self) -> Candidates {
        let active = self.active();
        Candidates {
            first: active.first().map(reachable_addrs).unwrap_or_default(),
            replacement: active
                .get(1)
                .filter(|socket| is_wildcard(socket))
                .map(reachable_addrs),
        }
    }

    /// Returns the number, the local addresses and the router of each socket.
    pub fn served(&self) -> Vec<(u64, Vec<SocketAddr>, Option<Router>)> {
        let table = lock(&self.0);
        let served = table.served().map(|served| {
            let socket = &served.socket;
            (
                socket.number,
                socket.iroh.bound_sockets(),
                served.router.clone(),
            )
        });
        served.collect()
    }

    /// Drops all sockets, and keeps their totals.
    pub fn release(&self) {
        let mut table = lock(&self.0);
        *table = SocketTable {
            first: None,
            replacement: None,
            leaving: Vec::new(),
            ended: table.totals(),
        };
    }
}

fn is_wildcard(socket: &Socket) -> bool {
    let bound = socket.iroh.bound_sockets();
    bound.iter().any(|bound| bound.ip().is_unspecified())
}

fn reachable_addrs(socket: &Socket) -> Vec<SocketAddr> {
    match is_wildcard(socket) {
        true => socket.iroh.addr().ip_addrs().copied().collect(),
        false => socket.iroh.bound_sockets(),
    }
}
