//! The TLS and QUIC settings with which an endpoint accepts connections.
//!
//! iroh gives a socket one crypto provider for both roles, but a server must not have a client's (`net/crypto.rs`). Only
//! a socket can make server settings, so they come from one that has the same key, no port and no relay.

use std::sync::Arc;

use iroh::endpoint::{PortmapperConfig, QuicTransportConfig, ServerConfig, presets};
use iroh::{RelayMap, RelayMode};

use crate::endpoint::factory::Settings;
use crate::net::crypto::server_provider;
use crate::net::quic::Profile;
use crate::relay::dns;
use crate::runtime::error::{Error, Result};
use crate::wire::alpn::{FRAMED_ALPN, GOSSIP_ALPN};

/// The settings for each kind of incoming connection. All sockets of an endpoint share them.
#[derive(Debug)]
pub struct ServerConfigs {
    framed: [(Profile, Arc<ServerConfig>); 2],
    other: Arc<ServerConfig>,
}

impl ServerConfigs {
    /// Makes the settings of an endpoint.
    pub async fn new(settings: &Settings) -> Result<Self> {
        let template = iroh::Endpoint::builder(presets::Empty)
            .crypto_provider(server_provider())
            .secret_key(settings.secret.clone())
            .portmapper_config(PortmapperConfig::Disabled)
            .dns_resolver(dns::resolver())
            .clear_ip_transports()
            .relay_mode(RelayMode::Custom(RelayMap::empty())); // iroh wants some transport
        let template = (template.bind().await)
            .map_err(|error| Error::Bind(format!("cannot accept connections: {error:#}")))?;
        let config = |alpns: &[&[u8]], transport: QuicTransportConfig| {
            let alpns = alpns.iter().map(|alpn| alpn.to_vec()).collect();
            let builder = template.create_server_config_builder(alpns);
            Arc::new(builder.set_transport_config(transport).build())
        };
        let (timeouts, meter) = (&settings.options.timeouts, &settings.options.meter);
        let framed = [Profile::Peer, Profile::HubLink].map(|profile| {
            let transport = timeouts.transport(profile, meter);
            (profile, config(&[FRAMED_ALPN], transport))
        });
        let alpns: &[&[u8]] = match settings.gossip_message_bytes {
            Some(_) => &[GOSSIP_ALPN, FRAMED_ALPN],
            None => &[FRAMED_ALPN],
        };
        let other = config(alpns, timeouts.gossip_transport(meter));
        template.close().await;
        Ok(Self { framed, other })
    }

    /// Returns the settings for a connection that asks for this profile, or for none.
    pub fn get(&self, profile: Option<Profile>) -> Arc<ServerConfig> {
        let found = (self.framed.iter()).find(|(known, _)| Some(*known) == profile);
        found.map_or(&self.other, |(_, config)| config).clone()
    }
}
