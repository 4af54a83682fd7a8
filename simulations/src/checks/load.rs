//! Replicas that follow a load are not taken away while it needs them.

use std::collections::BTreeMap;

use super::{Check, Found, Truth};
use crate::seen::Seen;
use crate::time::{At, Span};

/// How long a load must have been what it is.
const STEADY: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Load {
    /// What was wanted of each service a second ago.
    wanted: BTreeMap<String, u64>,
}

impl Check for Load {
    fn see(&mut self, at: At, seen: &Seen, _: &Truth, found: &mut Found) {
        let Seen::Follows(now) = seen else { return };
        let before = self.wanted.insert(now.service.clone(), now.wanted).unwrap_or(0);
        if now.wanted < before && now.wanted < now.needed && at.since(now.since) > STEADY {
            let text = format!(
                "{} is lowered from {before} to {}, and its load needs {}",
                now.service, now.wanted, now.needed
            );
            found.push(at, "load", text);
        }
    }
}
