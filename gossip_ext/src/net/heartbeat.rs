//! Keeps both paths of a connection open while it has a direct one, and a spare one through a relay.
//!
//! A direct path is abandoned after a short silence, so that the spare one takes over soon. A *heartbeat* fills the time
//! between the keep-alives.
//!
//! The spare path carries only keep-alives, because their acknowledgements travel on the direct one. Each postpones that
//! of the other end. So on a hub link only the dialler, whose interval is shorter, would send them. It would then hear
//! nothing on the path, and abandon it after 30 s. It therefore holds its keep-alive back now and then,
//! unless it is metered.

use std::time::{Duration, Instant};

use iroh::endpoint::{Connection, PathEventStream, PathId, WeakConnectionHandle};
use n0_future::StreamExt;
use tokio::time::timeout_at;

use crate::net::congestion::PathControl;
use crate::net::quic::DIALLER_PATH_IDLE;
use crate::net::receive_window::ReceiveWindow;

/// How often the keep-alive is held back, which is twice within the spare path's timeout.
const HOLD_INTERVAL: Duration = Duration::from_secs(13);

/// For how long, which is longer than the other end's keep-alive interval.
const HOLD_TIME: Duration = Duration::from_millis(5_500);

/// What one connection needs.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// The time to a heartbeat from the last one, or on a hub link from the last acknowledgement.
    interval: Duration,
    holds_keep_alive: bool,
}

impl Pace {
    /// Both ends have the same keep-alive interval, and abandon a path after twice this time.
    pub const PEER: Self = Self {
        interval: Duration::from_secs(1),
        holds_keep_alive: false,
    };

    /// Returns the pace of a hub link. Sending a heartbeat gives the path its whole timeout again, so it may come late,
    /// and one suffices between two keep-alives.
    pub fn of_hub_link(keeps_spare_path: bool) -> Self {
        Self {
            interval: DIALLER_PATH_IDLE - Duration::from_millis(150),
            holds_keep_alive: keeps_spare_path,
        }
    }
}

/// Starts looking after the paths of a connection that this side has dialled.
pub fn start(connection: &Connection, pace: Pace, window: ReceiveWindow) {
    let (handle, path_events) = (connection.weak_handle(), connection.path_events());
    tokio::spawn(run(handle, path_events, pace, window));
}

async fn run(
    handle: WeakConnectionHandle,
    mut path_events: PathEventStream,
    pace: Pace,
    window: ReceiveWindow,
) {
    let mut last_beat = Instant::now();
    let mut next_hold = last_beat + HOLD_INTERVAL;
    let mut held: Option<PathControl> = None;
    while let Some(connection) = handle.upgrade() {
        let now = Instant::now();
        let mut due = None;
        if let Some(spare) = spare_path(&connection) {
            let control = PathControl::of(&connection, spare);
            let last_ack = control.as_ref().and_then(PathControl::last_ack);
            last_beat = last_beat.max(last_ack.unwrap_or(last_beat));
            if now >= last_beat + pace.interval {
                window.announce(&connection);
                last_beat = now;
            }
            due = Some(last_beat + pace.interval);
            if let Some(control) = control.filter(|_| pace.holds_keep_alive && now >= next_hold) {
                control.hold_until(now + HOLD_TIME);
                (held, next_hold) = (Some(control), now + HOLD_INTERVAL);
            }
        } else if let Some(control) = held.take() {
            control.hold_until(now); // the path is needed
            window.announce(&connection); // which makes QUIC notice that
        }
        drop(connection); // holding it would keep the connection open
        let event = match due {
            Some(due) => timeout_at(due.into(), path_events.next()).await,
            None => Ok(path_events.next().await),
        };
        if matches!(event, Ok(None)) {
            return;
        }
    }
}

/// Returns the relay path of an open connection that also has a direct one.
fn spare_path(connection: &Connection) -> Option<PathId> {
    let paths = connection.paths();
    let is_direct = connection.close_reason().is_none() && paths.iter().any(|path| path.is_ip());
    let relayed = paths.iter().find(|path| path.is_relay());
    relayed.filter(|_| is_direct).map(|path| path.id())
}
