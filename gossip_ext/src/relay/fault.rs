//! The reasons why a relay cannot be used, in words for the user.

use std::io;
use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::UnixTime;

const UNTRUSTED: &str = "its certificate is not signed by a trusted authority; give the authority's PEM file as relay_ca (--relay-ca), or, for a relay with --data, use its URL with the pin";

/// The class of a fault. `broker/protocol/diagnosis.py` gives advice for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The host name cannot be resolved.
    Unresolved,
    /// This machine has no route to the host.
    NoRoute,
    /// Nothing listens on the port.
    PortClosed,
    /// Nothing answers in time.
    NoReply,
    /// The proxy cannot be reached, or does not connect to the relay.
    Proxy,
    /// The certificate is not trusted, is for another name, or does not match the pin.
    Certificate,
    /// The certificate is not valid at the time of this machine's clock.
    Dates,
    /// The server does not speak the relay's protocol.
    Protocol,
    /// The relay does not admit this NodeId.
    Refused,
}

impl Cause {
    /// Returns the name under which Python receives the cause.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unresolved => "unresolved",
            Self::NoRoute => "no_route",
            Self::PortClosed => "port_closed",
            Self::NoReply => "no_reply",
            Self::Proxy => "proxy",
            Self::Certificate => "certificate",
            Self::Dates => "dates",
            Self::Protocol => "protocol",
            Self::Refused => "refused",
        }
    }
}

/// One reason why a relay cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The class of the fault.
    pub cause: Cause,
    /// A clause about the relay, such as "its certificate has expired"; for a refusal, the relay's own reason.
    pub text: String,
}

impl Fault {
    /// Creates a fault. Control characters are replaced, because a part of the text may come from the network.
    pub fn new(cause: Cause, text: impl AsRef<str>) -> Self {
        let text = text.as_ref().replace(char::is_control, " ");
        Self { cause, text }
    }

    /// Describes a failed TCP connection attempt.
    pub fn from_connect(error: &io::Error, port: u16) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::new(
                Cause::PortClosed,
                format!("nothing listens on its TCP port {port}"),
            ),
            io::ErrorKind::NetworkUnreachable
            | io::ErrorKind::NetworkDown
            | io::ErrorKind::AddrNotAvailable => {
                Self::new(Cause::NoRoute, "there is no route to it")
            }
            io::ErrorKind::HostUnreachable => Self::new(Cause::NoReply, "its host is unreachable"),
            io::ErrorKind::TimedOut => Self::no_reply(port),
            _ => Self::new(Cause::NoReply, format!("connecting to it failed: {error}")),
        }
    }

    /// Describes a TCP connection attempt that is not answered.
    pub fn no_reply(port: u16) -> Self {
        let text =
            format!("its TCP port {port} does not answer (it is down, or a firewall blocks it)");
        Self::new(Cause::NoReply, text)
    }

    /// Describes a relay whose handshakes have not finished within a time limit.
    pub fn timeout(limit: Duration) -> Self {
        let text = format!("it does not respond for {} s", limit.as_secs_f64());
        Self::new(Cause::NoReply, text)
    }

    /// Describes a failed TLS handshake.
    pub fn from_tls(error: &io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(error)) => Self::from_certificate(error),
            Some(rustls::Error::General(text)) => Self::new(Cause::Certificate, text),
            Some(rustls::Error::InvalidMessage(_)) => Self::new(
                Cause::Protocol,
                "it does not speak TLS; its URL may need http:// in place of https://",
            ),
            _ => Self::new(
                Cause::Protocol,
                format!("the TLS handshake failed: {error}"),
            ),
        }
    }

    fn from_certificate(error: &CertificateError) -> Self {
        let dates = |what: String, now: &UnixTime, advice: &str| {
            let now = format_time(*now);
            let text =
                format!("its certificate {what}, and this machine's clock says {now}; {advice}");
            Self::new(Cause::Dates, text)
        };
        let text = match error {
            CertificateError::ExpiredContext { time, not_after } => {
                let what = format!("has expired on {}", format_time(*not_after));
                return dates(what, time, "renew the certificate, or set the clock");
            }
            CertificateError::NotValidYetContext { time, not_before } => {
                let what = format!("is not valid before {}", format_time(*not_before));
                return dates(what, time, "set the clock");
            }
            CertificateError::Expired | CertificateError::NotValidYet => {
                return dates("is not valid now".to_owned(), &UnixTime::now(), "check it");
            }
            // A bad signature is that of a different authority with the same name.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => UNTRUSTED,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "its certificate does not match the host name in its URL"
            }
            CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
                "its certificate is that of an authority; create it with basicConstraints CA:FALSE"
            }
            CertificateError::Other(other) => &other.to_string(),
            other => &format!("its certificate is invalid: {other}"),
        };
        Self::new(Cause::Certificate, text)
    }
}

/// Formats a time as `2026-01-31 23:59 UTC`.
fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    match time::OffsetDateTime::from_unix_timestamp(seconds) {
        Ok(at) => format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute()),
        Err(_) => format!("Unix time {seconds}"),
    }
}
