//! The DNS resolver that all endpoints of the process share.

use std::sync::Weak;
use std::time::Duration;

use iroh::dns::DnsResolver;

use crate::net::core::Core;
use crate::runtime::process::PerProcess;

/// The system's DNS configuration.
const DNS_CONFIG_PATH: &str = "/etc/resolv.conf";

/// How often that file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The resolver is shared so that all its users benefit when iroh reloads its configuration after a network change.
static RESOLVER: PerProcess<DnsResolver> = PerProcess::new(|| {
    DnsResolver::builder()
        .with_system_defaults()
        .disable_fallback()
        .build()
});

/// Returns a resolver that uses only the system's DNS servers. iroh's default would fall back to public resolvers.
pub fn resolver() -> DnsResolver {
    RESOLVER.clone()
}

/// Reloads the DNS configuration whenever the file changes, for as long as the endpoint exists. During boot, the file
/// may be written after the network is up.
pub async fn watch_dns_config(core: Weak<Core>) {
    let written = || std::fs::metadata(DNS_CONFIG_PATH).and_then(|file| file.modified());
    let mut before = written().ok();
    while core.strong_count() > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = written().ok();
        if now != before {
            resolver().reset();
            before = now;
        }
    }
}
