//! Pauses iroh's network reports while they would tell nothing new (docs/decisions/0025).
//!
//! iroh measures its relays every 20 to 26 s, each time with a new handshake of about 8 kB. The reports choose the home
//! relay and discover the public address. Both seldom change without a sign, so the reports run only after such a sign,
//! and at long intervals. In between, the public address is given to iroh as if it had been configured.
//!
//! Only a relayed connection needs the public address. A new direct one is no such sign: the devices of a shop would
//! all report when their swarm forms, and fill the shop's uplink for seconds.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use iroh::Watcher;
use tokio::time::{Instant, sleep};

use crate::net::core::Core;
use crate::net::paths;
use crate::net::quic::Profile;
use crate::net::sockets::Socket;
use crate::relay::client::{self, Relays};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The interval of the checks while a deferred first report is imminent. Hole punching waits for that report.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The time that one report may take. Reports run for at least this long.
const REPORT_TIME: Duration = Duration::from_secs(6);

/// How long reports run while they find no public address. That spans three reports, so that one that fell into an
/// outage is not taken for blocked UDP.
const SEARCH_TIME: Duration = Duration::from_secs(60);

/// The length of a pause after which the public address is checked for a new relayed connection. Unless it is used, a NAT
/// router may drop its mapping after 30 s.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(20);

/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_secs(5 * 60);
const MAX_METERED_PAUSE: Duration = Duration::from_secs(60 * 60);

/// How much an endpoint needs network reports.
#[derive(Debug, Clone, Copy)]
pub struct Needs {
    /// Whether traffic is paid for.
    pub metered: bool,
    /// Whether peers dial the endpoint, which then needs a home relay and its public address at all times.
    pub accepts: bool,
    /// Whether a socket needs no report before its first connection. On a slow link, a report would crowd out the dial.
    pub deferred: bool,
}

impl Needs {
    /// Returns whether reports are needed only while a connection has no direct path.
    pub fn is_on_demand(self) -> bool {
        self.metered && !self.accepts
    }

    /// Returns whether a new socket begins with its reports paused.
    pub fn begins_paused(self) -> bool {
        self.deferred || self.is_on_demand()
    }
}

/// The counters whose change may call for a report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Signs {
    /// Changes of the interfaces, lost relay connections and lost direct paths.
    trouble: u64,
    connections: u64,
}

impl Signs {
    fn count(core: &Core, socket: &Socket) -> Self {
        let metrics = &socket.iroh.metrics().socket;
        Self {
            trouble: metrics.actor_link_change.get()
                + metrics.relay_conns_closed.get()
                + core.counters.paths_to_relay.get(),
            connections: metrics.num_conns_opened.get(),
        }
    }
}

/// The state of one socket's reports.
#[derive(Debug)]
struct Schedule {
    socket: u64,
    needs: Needs,
    paused: bool,
    /// When the reports were last paused or resumed, or last had a reason to run.
    since: Instant,
    /// The signs that have been dealt with.
    seen: Signs,
    /// Whether a whole search found no public address, and nothing has changed since.
    udp_blocked: bool,
    /// The public addresses of the last report before a pause, which iroh holds as configured addresses.
    pinned: Vec<SocketAddr>,
}

/// Pauses and resumes the reports until the endpoint closes. `advertised` are the configured addresses.
pub async fn run(core: Weak<Core>, relays: Arc<Relays>, needs: Needs, advertised: Vec<SocketAddr>) {
    let mut schedule: Option<Schedule> = None;
    loop {
        let dialling = schedule
            .as_ref()
            .is_none_or(Schedule::awaits_first_connection);
        sleep(if dialling {
            FIRST_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        })
        .await;
        let _updates = relays.lock_updates().await;
        let Some(core) = core.upgrade() else { return };
        let Some(socket) = core.sockets.current() else {
            return;
        };
        if let Some(mut old) = schedule.take_if(|old| old.socket != socket.number) {
            let replaced = core
                .sockets
                .active()
                .into_iter()
                .find(|one| one.number == old.socket);
            if let Some(replaced) = replaced {
                old.pin(&replaced, Vec::new()).await;
            }
        }
        let schedule = schedule.get_or_insert_with(|| Schedule::new(socket.number, needs));
        schedule.check(&core, &socket, &relays, &advertised).await;
    }
}

impl Schedule {
    fn new(socket: u64, needs: Needs) -> Self {
        Self {
            socket,
            needs,
            paused: needs.begins_paused(),
            since: Instant::now(),
            seen: Signs::default(),
            udp_blocked: false,
            pinned: Vec::new(),
        }
    }

    fn awaits_first_connection(&self) -> bool {
        self.needs.deferred && self.seen.connections == 0 && self.since.elapsed() < REPORT_TIME
    }

    async fn check(
        &mut self,
        core: &Core,
        socket: &Socket,
        relays: &Relays,
        advertised: &[SocketAddr],
    ) {
        if self.paused != relays.are_reports_paused() {
            // A change of the relays has resumed the reports.
            (self.paused, self.since) = (!self.paused, Instant::now());
        }
        let signs = Signs::count(core, socket);
        if self.needs.deferred && signs.connections == 0 {
            return;
        }
        if !self.needs.is_on_demand() {
            relays.follow_changes();
        }
        let paused = if self.needs.is_on_demand() && !has_relayed_link(core) {
            self.pin(socket, Vec::new()).await;
            true
        } else if self.paused {
            if has_only_direct_hub_link(core, socket) {
                self.pin(socket, Vec::new()).await;
            }
            !self.is_report_due(core, socket, signs)
        } else {
            self.is_finished(socket, signs, advertised).await
        };
        if paused != self.paused {
            (self.paused, self.since) = (paused, Instant::now());
            relays.set_reports_paused(&socket.iroh, paused).await;
        }
    }

    /// Returns whether paused reports must resume.
    fn is_report_due(&mut self, core: &Core, socket: &Socket, signs: Signs) -> bool {
        let troubled = signs.trouble != self.seen.trouble || self.lacks_home(socket);
        self.seen.trouble = signs.trouble;
        self.udp_blocked &= !troubled;
        // A new connection stays unseen while all are direct, because it may not have chosen its path yet.
        let needs_address =
            signs.connections != self.seen.connections && has_relayed_connection(core);
        if needs_address || troubled {
            self.seen.connections = signs.connections;
        }
        let paused_for = self.since.elapsed();
        let outdated = self.pinned.is_empty() || paused_for >= ADDRESS_LIFETIME;
        let longest = if self.needs.metered {
            MAX_METERED_PAUSE
        } else {
            MAX_PAUSE
        };
        troubled
            || (needs_address && outdated && !self.udp_blocked)
            || (paused_for >= longest && !is_settled(core, self.needs))
    }

    /// Returns whether running reports have found what they can, and pins the public addresses that they found.
    async fn is_finished(
        &mut self,
        socket: &Socket,
        signs: Signs,
        advertised: &[SocketAddr],
    ) -> bool {
        // Trouble stays unseen until the pause, which it then ends: the report may be older than the trouble.
        self.seen.connections = signs.connections;
        if self.seen.trouble != signs.trouble {
            self.udp_blocked = false;
        }
        let mut public = public_addresses(socket);
        let found = !public.is_empty();
        let running_for = self.since.elapsed();
        if found || running_for >= REPORT_TIME {
            public.retain(|address| !advertised.contains(address));
            self.pin(socket, public).await;
        }
        let needed = if found || self.udp_blocked {
            REPORT_TIME
        } else {
            SEARCH_TIME
        };
        let finished = running_for >= needed && !self.lacks_home(socket);
        self.udp_blocked = !found && (finished || self.udp_blocked);
        finished
    }

    fn lacks_home(&self, socket: &Socket) -> bool {
        let connected =
            client::home_status(&socket.iroh).is_some_and(|(_, connected, ..)| connected);
        !connected && !self.needs.is_on_demand()
    }

    async fn pin(&mut self, socket: &Socket, addresses: Vec<SocketAddr>) {
        for new in addresses.iter().filter(|new| !self.pinned.contains(new)) {
            socket.iroh.add_external_addr(*new).await;
        }
        for old in self.pinned.iter().filter(|old| !addresses.contains(old)) {
            socket.iroh.remove_external_addr(old).await;
        }
        self.pinned = addresses;
    }
}

/// Returns the public addresses in iroh's latest report. It has none during a pause.
fn public_addresses(socket: &Socket) -> Vec<SocketAddr> {
    let Some(report) = socket.iroh.net_report().get() else {
        return Vec::new();
    };
    let mut found = Vec::from_iter(report.global_v4.map(SocketAddr::V4));
    // Like iroh, guess that a NAT router which varies its ports forwards the local one.
    if let Some(&public) = found
        .first()
        .filter(|_| report.mapping_varies_by_dest() == Some(true))
    {
        let local = socket
            .iroh
            .bound_sockets()
            .into_iter()
            .find(SocketAddr::is_ipv4);
        let forwarded = local.map(|local| SocketAddr::new(public.ip(), local.port()));
        let shared = socket.iroh.addr();
        found
            .extend(forwarded.filter(|at| *at != public && shared.ip_addrs().any(|one| one == at)));
    }
    found.extend(report.global_v6.map(SocketAddr::V6));
    found
}

/// Returns whether the socket's only connection is a direct one that it has dialled to a hub. Nothing needs its public
/// address then, and iroh's hole punching, which is repeated every minute, costs half as much without it.
fn has_only_direct_hub_link(core: &Core, socket: &Socket) -> bool {
    let metrics = &socket.iroh.metrics().socket;
    let [link] = &core.links()[..] else {
        return false;
    };
    metrics.num_conns_opened.get() == metrics.num_conns_closed.get() + 1
        && !link.incoming
        && link.profile != Profile::Peer
        && paths::kind(&link.quic.paths()) == "direct"
}

/// Returns whether the endpoint has dialled a hub, or is looking for one, and all its connections are direct. It then
/// needs no report until something changes.
fn is_settled(core: &Core, needs: Needs) -> bool {
    let links = core.links();
    let has_hub = (links.iter()).any(|link| !link.incoming && link.profile != Profile::Peer);
    (has_hub || needs.deferred) && !has_relayed_connection(core)
}

fn has_relayed_connection(core: &Core) -> bool {
    has_relayed_link(core) || core.admission.peers.has_relayed()
}

fn has_relayed_link(core: &Core) -> bool {
    let links = core.links();
    links
        .iter()
        .any(|link| paths::kind(&link.quic.paths()) == "relay")
}
