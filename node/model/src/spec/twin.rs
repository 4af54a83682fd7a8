//! The labels of a twin, which is a copy of a stack that a restore creates beside the original. A deploy of the twin removes them
//! from its services.

use super::objects::NetworkSpec;

/// On the services, networks, secrets and configs of a twin: the original stack.
pub const LABEL: &str = "x-shoal.twin-of";
/// On a service: a spec with a new value holds the service until it is resumed, or until a spec lacks the label. Because the hold is
/// stored together with the spec, no task can start before it.
pub const HOLD_LABEL: &str = "x-shoal.hold";

/// Whether the network's containers are also kept from the hosts, which those on other internal networks reach through the gateway.
pub fn is_isolated(network: &NetworkSpec) -> bool {
    network.internal && network.labels.contains_key(LABEL)
}
