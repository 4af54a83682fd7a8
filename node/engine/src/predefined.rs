//! The networks that every engine has, which need no cluster support: `host`, `bridge` and `none`.
//!
//! Docker's clients resolve a network's name to an id before they put it in a service spec. The two networks that Swarm
//! lists therefore have fixed ids, identical on every node.

/// The engine's names of the networks that a service can attach to on every node.
const NAMES: [&str; 3] = ["host", "bridge", "none"];

/// The networks that are listed as swarm-scoped. Swarm does not list `none`.
pub const LISTED: [&str; 2] = ["host", "bridge"];

/// The id of a listed network: its name, padded to the 25 characters of a Swarm id.
pub fn id(name: &str) -> String {
    format!("{name:0<25}")
}

/// Resolves a name or id to the engine's name of a predefined network.
pub fn resolve(target: &str) -> Option<&'static str> {
    NAMES.into_iter().find(|name| *name == target).or_else(|| resolve_listed(target))
}

/// Resolves a name or id to a listed network.
pub fn resolve_listed(target: &str) -> Option<&'static str> {
    LISTED.into_iter().find(|name| *name == target || id(name) == target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ids_resolve_to_the_same_network() {
        assert_eq!(id("host").len(), 25);
        for name in LISTED {
            assert_eq!(resolve(name), Some(name));
            assert_eq!(resolve(&id(name)), Some(name));
            assert_eq!(resolve_listed(&id(name)), Some(name));
        }
        assert_eq!(resolve("none"), Some("none"));
        for other in ["", "hos", "web", "host0"] {
            assert_eq!(resolve(other), None, "{other}");
        }
        assert_eq!(resolve_listed("none"), None);
    }
}
