//! The reasons for which the relay server refuses a connection. The client shows them to its user.

use crate::wire::vouch::Answer;

/// The reason for which a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The NodeId is not listed and names no hub.
    NotListed,
    /// The same, at a relay that admits hubs by its ticket.
    NoTicket,
    /// The hub has answered that it does not vouch for the NodeId.
    ByHub(Answer),
    /// None of the named hubs is known to be admitted.
    HubNotAdmitted,
    /// A named hub is admitted, but not connected.
    HubNotConnected,
    /// A named hub is connected, but has not answered.
    HubSilent,
    /// An older program with the same key is connected.
    KeyInUse,
    /// A limit has been reached.
    Busy,
}

impl Refusal {
    /// Returns the text for the client. Clients recognise it by its first words (docs/reference/protocol.md).
    pub fn text(self) -> &'static str {
        match self {
            Self::NotListed => {
                "this NodeId is not on the relay's list; whoever runs the relay can admit it"
            }
            Self::NoTicket => {
                "this NodeId is not on the relay's list; give a hub the current relay ticket (relay1..., in the file \
                 relay.ticket of the relay's --data) in place of the relay's URL, or list the NodeId with --allow"
            }
            Self::ByHub(Answer::Banned) => "banned: the hub has banned this NodeId",
            Self::ByHub(Answer::InviteSpent) => {
                "invite spent: another NodeId has redeemed this invite, or it was withdrawn; use that key (--key), or ask for a new invite"
            }
            Self::ByHub(Answer::InviteExpired) => {
                "invite expired: ask for a new one (`broker invite`)"
            }
            Self::ByHub(Answer::InviteUnknown) => {
                "invite unknown: it is of another hub, or this hub has forgotten it; ask for a new one (`broker invite`)"
            }
            Self::ByHub(_) => {
                "this NodeId is not on the relay's list or the hub's, and has no invite; ask for one (`broker invite`)"
            }
            Self::HubNotAdmitted => {
                "hub not admitted: this NodeId is not on the relay's list, and the ticket's hub has not come to vouch \
                 for it; is the hub running? If so, its log says why it cannot use the relay"
            }
            Self::HubNotConnected => {
                "hub not connected: the ticket's hub is not at the relay to vouch for this NodeId; is the hub running, \
                 and as new as the relay?"
            }
            Self::HubSilent => {
                "hub not connected: the ticket's hub does not answer the relay; is it online?"
            }
            Self::KeyInUse => {
                "key in use: this key is in use by another program, and a relay delivers to only one; stop that \
                 program, or give this one its own key and invite"
            }
            Self::Busy => "busy: too many connections are waiting to be admitted; try again",
        }
    }
}
