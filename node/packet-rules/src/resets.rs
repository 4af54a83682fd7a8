//! The packet rules with which the network driver resets connections.
//!
//! The driver deletes a connection's conntrack entry, and provokes a packet from the surviving end with a SYN in the name of its
//! peer. If that peer is lost, these rules answer in its place. They match only packets without an entry, so a new holder of the
//! address is reachable even if the rules are outdated.

use shoal_model::io::network::config::{Absence, DesiredNetworkConfig};

use crate::rules::{chain, set};

/// Only the driver's SYN has an empty window. If it had a conntrack entry, the client's next connection from the same port would
/// be taken for its reply, and would not be translated.
const UNTRACKED: &str = "\t\ttcp flags & (syn | rst) == syn tcp window 0 notrack\n";

const REJECT: &str =
    "\t\tct state new ip daddr @lost tcp flags & (syn | rst) == 0 reject with tcp reset\n";

/// The set and the chains for the IPv4 table.
pub(super) fn rules(config: &DesiredNetworkConfig) -> String {
    let mut text = chain("half_open", "filter hook output priority -300", UNTRACKED);
    let lost = config.absences.iter().filter(|(_, absence)| **absence == Absence::Lost);
    let mut lost = lost.map(|(address, _)| address.to_string()).peekable();
    if lost.peek().is_some() {
        text += &set("lost", "ipv4_addr", lost);
        // Before the isolation rules (-5), which may drop a packet that has no entry.
        text += &chain("to_lost", "filter hook forward priority -10", REJECT);
        text += &chain("to_lost_here", "filter hook output priority -10", REJECT);
    }
    text
}
