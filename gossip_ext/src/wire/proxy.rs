//! Reads the proxy variables as curl does, and chooses the proxy for a host.

use std::fmt;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use url::{Host, Url};

/// curl's port for a proxy whose URL names none, unless the proxy itself is reached by TLS.
const DEFAULT_PORT: u16 = 1080;

/// The protocol that a proxy speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// HTTP `CONNECT`.
    Http,
    /// HTTP `CONNECT` inside TLS.
    Https,
    /// SOCKS 5; this machine resolves host names.
    Socks5,
    /// SOCKS 5; the proxy resolves host names.
    Socks5h,
}

/// A proxy server. Its `Display` and `Debug` forms leave out the credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    /// The protocol to speak.
    pub scheme: Scheme,
    /// The proxy's host name or address.
    pub host: Host,
    /// The proxy's TCP port.
    pub port: u16,
    /// The user name and password, percent-decoded.
    pub credentials: Option<(Vec<u8>, Vec<u8>)>,
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Socks5 => "socks5",
            Scheme::Socks5h => "socks5h",
        };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Proxy {
    /// Parses a variable's value. The error never quotes it, because it may contain a password.
    fn parse(value: &str) -> Result<Self, &'static str> {
        const MALFORMED: &str =
            "it is not a URL (special characters in a password must be percent-encoded)";
        let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
        let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Scheme::Http, DEFAULT_PORT),
            "https" => (Scheme::Https, 443),
            "socks5" => (Scheme::Socks5, DEFAULT_PORT),
            "socks5h" => (Scheme::Socks5h, DEFAULT_PORT),
            _ => return Err("its scheme must be http, https, socks5 or socks5h"),
        };
        // Under a scheme that the parser does not know, it keeps an explicit port 80 or 443.
        let url = Url::parse(&format!("proxy://{rest}")).map_err(|_| MALFORMED)?;
        if url[url::Position::BeforePath..].contains('@') {
            return Err(MALFORMED); // a part of the password would be taken for the host
        }
        let host = Host::parse(url.host_str().ok_or(MALFORMED)?).map_err(|_| MALFORMED)?;
        let decode = |text| percent_decode_str(text).collect();
        let credentials = (!url.username().is_empty() || url.password().is_some())
            .then(|| (decode(url.username()), decode(url.password().unwrap_or(""))));
        Ok(Self {
            scheme,
            host,
            port: url.port().unwrap_or(default_port),
            credentials,
        })
    }
}

/// A proxy variable that is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Variable {
    /// The variable's name.
    pub name: &'static str,
    /// The proxy that it names, or why its value cannot be used.
    pub proxy: Result<Proxy, &'static str>,
}

/// The proxy variables of a process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxySettings {
    for_tls: Option<Variable>,
    for_plain: Option<Variable>,
    no_proxy: String,
}

impl ProxySettings {
    /// Reads the variables through `get`. `HTTP_PROXY` is ignored, because a CGI request can set it.
    pub fn read(get: impl Fn(&str) -> Option<String>) -> Self {
        let first = |names: &[&'static str]| {
            let set = |name| get(name).filter(|value| !value.trim().is_empty());
            names.iter().find_map(|name| Some((*name, set(name)?)))
        };
        let variable = |names: &[&'static str]| {
            first(names).map(|(name, value)| Variable {
                name,
                proxy: Proxy::parse(value.trim()),
            })
        };
        let no_proxy = first(&["no_proxy", "NO_PROXY"]).map(|(_, value)| value);
        Self {
            for_tls: variable(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]),
            for_plain: variable(&["http_proxy", "all_proxy", "ALL_PROXY"]),
            no_proxy: no_proxy.unwrap_or_default().trim().to_ascii_lowercase(),
        }
    }

    /// Returns whether any host would be reached through a proxy.
    pub fn any(&self) -> bool {
        let mut variables = self.for_tls.iter().chain(&self.for_plain);
        self.no_proxy != "*" && variables.any(|variable| variable.proxy.is_ok())
    }

    /// Returns the variable that applies to a connection to `host`. None applies to loopback.
    pub fn choose(&self, host: &Host, tls: bool) -> Option<&Variable> {
        let variable = if tls { &self.for_tls } else { &self.for_plain };
        variable.as_ref().filter(|_| !self.is_exempt(host))
    }

    fn is_exempt(&self, host: &Host) -> bool {
        let mut entries = self.no_proxy.split([',', ' ', '\t']);
        let address = match host {
            _ if self.no_proxy == "*" => return true,
            Host::Ipv4(address) => IpAddr::V4(*address),
            Host::Ipv6(address) => IpAddr::V6(*address).to_canonical(),
            Host::Domain(name) => {
                return in_domain(name, "localhost") || entries.any(|one| in_domain(name, one));
            }
        };
        address.is_loopback() || entries.any(|one| in_network(address, one))
    }
}

fn in_domain(name: &str, domain: &str) -> bool {
    let domain = domain.trim_matches('.');
    let before = name.trim_end_matches('.').strip_suffix(domain);
    !domain.is_empty() && before.is_some_and(|before| before.is_empty() || before.ends_with('.'))
}

/// Returns whether an address matches an entry that is an address or a network in CIDR notation.
fn in_network(address: IpAddr, entry: &str) -> bool {
    let (network, prefix) = match entry.split_once('/') {
        Some((network, prefix)) => (network, prefix.parse().ok()),
        None => (entry, Some(u32::MAX)),
    };
    let (equal_bits, all_bits) = match (address, network.trim_matches(['[', ']']).parse()) {
        (IpAddr::V4(a), Ok(IpAddr::V4(b))) => ((a.to_bits() ^ b.to_bits()).leading_zeros(), 32),
        (IpAddr::V6(a), Ok(IpAddr::V6(b))) => ((a.to_bits() ^ b.to_bits()).leading_zeros(), 128),
        _ => return false,
    };
    prefix.is_some_and(|prefix: u32| equal_bits >= prefix.min(all_bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)], host: &str, tls: bool) -> Option<Variable> {
        let get = |name: &str| Some(variables.iter().find(|one| one.0 == name)?.1.to_owned());
        let host = Host::parse(host).unwrap();
        ProxySettings::read(get).choose(&host, tls).cloned()
    }

    #[test]
    fn variables_have_curls_precedence() {
        let name = |variables, tls| chosen(variables, "relay.test", tls).map(|one| one.name);
        let all = [
            ("https_proxy", "a"),
            ("HTTPS_PROXY", "b"),
            ("HTTP_PROXY", "c"),
            ("ALL_PROXY", "d"),
        ];
        assert_eq!(name(&all, true), Some("https_proxy"));
        assert_eq!(name(&all[1..], true), Some("HTTPS_PROXY"));
        assert_eq!(name(&all, false), Some("ALL_PROXY"));
        assert_eq!(name(&all[..3], false), None);
        assert_eq!(name(&[("http_proxy", "a")], true), None);
        assert_eq!(name(&[("https_proxy", "")], true), None);
    }

    #[test]
    fn no_proxy_and_loopback_are_exempt() {
        let list = ".Example.com, b.test. 10.0.0.0/8,192.0.2.1,fd00::/8,,1.2.3.4/x";
        let variables = [("https_proxy", "p"), ("NO_PROXY", list)];
        let exempt = "example.com a.example.com. b.test 10.9.9.9 192.0.2.1 [fd00::1] localhost 127.0.0.2 [::1]";
        for host in exempt.split(' ') {
            assert_eq!(chosen(&variables, host, true), None, "{host}");
        }
        for host in "badexample.com test 11.0.0.1 192.0.2.2 [fe00::1] 1.2.3.4".split(' ') {
            assert!(chosen(&variables, host, true).is_some(), "{host}");
        }
        let everything = [("https_proxy", "p"), ("no_proxy", "*")];
        assert_eq!(chosen(&everything, "a.test", true), None);
    }

    #[test]
    fn values_are_parsed_and_shown_without_credentials() {
        let shown = |value| Proxy::parse(value).map(|proxy| format!("{proxy:?}"));
        assert_eq!(shown("p.test").unwrap(), "http://p.test:1080");
        assert_eq!(shown("http://u:s@p.test:80/").unwrap(), "http://p.test:80");
        assert_eq!(shown("HTTPS://[::1]").unwrap(), "https://[::1]:443");
        assert!(shown("socks4://p.test").is_err());
        assert!(shown("http://user:123/4@p.test").is_err());
        let credentials = Proxy::parse("u:p%40ss@p.test:3128").unwrap().credentials;
        assert_eq!(credentials, Some((b"u".to_vec(), b"p@ss".to_vec())));
    }
}
