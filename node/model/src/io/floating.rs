//! The interface between the core and the driver of floating addresses, and the fact that members publish about them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use membership::fact::MAX_FACT_BYTES;
use membership::time::Millis;
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

use crate::spec::floating::Address;

/// The kernel removes an address that has not been renewed for this long.
pub const LIFETIME: Millis = Millis(5_000);
/// The number of ARP requests in a probe, and how long each waits for a reply.
pub const PROBE_REQUESTS: u64 = 3;
pub const PROBE_WAIT: Millis = Millis(100);
pub const HOOK_TIMEOUT: Millis = Millis(30_000);
/// Host label: The address of the host's TLS API.
pub const TLS_API_LABEL: &str = "shoal.api-tls";

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressChange {
    /// Adds an address, or replaces its method and constraints.
    Put {
        address: Address,
        constraints: Vec<String>,
    },
    Remove {
        address: String,
    },
}

/// The driver executes the actions for one address in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressAction {
    /// Find out whether this host could hold the address, and listen for ARP packets from it.
    Inspect,
    /// Ask the LAN who has the address. Replies are reported before [`AddressEvent::ProbeEnded`].
    Probe,
    /// Assign the address to this host for [`LIFETIME`], and announce it if it uses ARP.
    Renew,
    Release,
    /// Run the hook with these arguments.
    CallHook(Vec<String>),
    /// The address was removed: release it, stop listening and kill the hook.
    Forget,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressEvent {
    /// The error is the reason why this host cannot hold the address.
    Inspected(Result<Inspection, String>),
    /// Another machine has sent an ARP announcement of the address, as a holder does every second.
    Announced(Mac),
    /// Another machine has sent any other ARP packet with the address as its source.
    Seen(Mac),
    ProbeEnded,
    HookEnded(Result<(), String>),
    /// The kernel has refused an action.
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// With ARP: the interface that would have the address.
    pub mac: Option<Mac>,
    /// Whether the packet rules for published ports are loaded.
    pub has_rules: bool,
    /// Whether the checks of the overlay keep failing to every host that they probe.
    pub is_isolated: bool,
}

/// How well a host can serve an address, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Readiness {
    #[default]
    Ineligible,
    /// The host is drained, stopping or without packet rules. It holds the address only if no other can.
    LastResort,
    Ready,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    #[default]
    Standby,
    /// The host has claimed the address, but its hook has not succeeded yet.
    Acquiring,
    Holder,
}

/// One member's state for one address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    pub readiness: Readiness,
    pub role: Role,
    /// With a hook: the number of the member's latest claim, above all that it knew of. It outlasts the claim.
    pub term: u64,
    pub mac: Option<Mac>,
    /// With DNS: the address that clients should use for this host.
    pub ip: Option<Ipv4Addr>,
    /// The hook has failed repeatedly, the kernel has refused an action, or the host is stopping or could not serve clients.
    pub is_failing: bool,
    /// The latest failure or conflict, or the reason why the member is ineligible.
    pub problem: Option<String>,
}

impl Candidacy {
    pub fn is_eligible(&self) -> bool {
        self.readiness != Readiness::Ineligible
    }

    /// A candidate takes the address from a live holder only if it has a higher priority.
    pub fn priority(&self) -> (bool, Readiness) {
        (self.is_eligible() && !self.is_failing, self.readiness)
    }
}

/// The value of a [`membership::fact::FactKey::Addresses`] fact.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacies(pub BTreeMap<Address, Candidacy>);

impl Versioned for Candidacies {
    const TAG: u8 = b'F';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_FACT_BYTES;
}

/// An address as `shoal address ls` shows it. Hosts are given by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressInfo {
    pub address: String,
    pub method: String,
    pub constraints: Vec<String>,
    pub holders: Vec<String>,
    /// The other live hosts that could hold it.
    pub standbys: Vec<String>,
    /// The hosts that cannot, each with its reason.
    pub ineligible: BTreeMap<String, String>,
    /// With DNS: the addresses that the hook is asked to publish.
    pub records: Vec<Ipv4Addr>,
    pub problems: Vec<String>,
    pub is_paused: bool,
    /// Whether it has one holder, and none of the problems concerns that host.
    pub is_served: bool,
}
