//! The DNS resolver that all endpoints of the process share.

use std::sync::Weak;
use std::time::Duration;

use iroh::dns::DnsResolver;

use crate::net::core::Core;
use crate::runtime::process::PerProcess;

/// The system's settings of who answers for names.
const SETTINGS: &str = "/etc/resolv.conf";

/// Between looks at them.
const LOOK: Duration = Duration::from_secs(5);

/// One for all who look up names: iroh has it read the system's settings anew when the network has changed.
static RESOLVER: PerProcess<DnsResolver> = PerProcess::new(|| {
    DnsResolver::builder()
        .with_system_defaults()
        .disable_fallback()
        .build()
});

/// Names are looked up as the system says and nowhere else: iroh's own goes on to public resolvers when the system's does
/// not answer.
pub fn resolver() -> DnsResolver {
    RESOLVER.clone()
}

/// Has them read anew when they alone have changed, for as long as somebody uses this endpoint: at the start of a machine
/// they may be written late.
pub async fn follow_settings(core: Weak<Core>) {
    let written = || std::fs::metadata(SETTINGS).and_then(|file| file.modified());
    let mut before = written().ok();
    while core.strong_count() > 0 {
        tokio::time::sleep(LOOK).await;
        let now = written().ok();
        if now != before {
            resolver().reset();
            before = now;
        }
    }
}
