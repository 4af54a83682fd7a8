//! The rule in firewalld that admits the VXLAN packets of encrypted networks.
//!
//! firewalld filters in an nftables table that only it may change. The engine puts its bridges into a zone that accepts
//! everything, but the encrypting devices are in the default zone. The rule is not permanent, and is added again after a
//! reload. shoal's own table drops packets with these source addresses if they arrive on another device.

use membership::id::NodeId;
use shoal_model::io::network::devices::TUNNEL_PORT;
use shoal_model::io::network::encryption;

use crate::NetworkError;
use crate::tool::run;

/// The tunnel addresses of all hosts.
pub(super) fn sources() -> String {
    format!("{}/{}", encryption::address(NodeId(0)), encryption::RANGE_BITS)
}

/// Lists firewalld's rules, or returns `None` if it is not running. This is much cheaper than `firewall-cmd`.
pub(super) async fn list() -> Option<String> {
    run("nft", &["--terse", "list", "table", "inet", "firewalld"], None).await.ok()
}

/// Adds the rule for a port, or removes it if there is none.
pub(super) async fn ensure(port: Option<u16>) -> Result<(), NetworkError> {
    let sources = sources();
    if list().await.is_none_or(|rules| rules.contains(&sources) == port.is_some()) {
        return Ok(());
    }
    let action = if port.is_some() { "--add-rich-rule" } else { "--remove-rich-rule" };
    let port = port.unwrap_or(TUNNEL_PORT);
    let rule =
        format!("rule family=ipv6 source address={sources} port port={port} protocol=udp accept");
    run("firewall-cmd", &[action, &rule], None).await.map(drop)
}
