//! Tells a machine outside the cluster from a member whose MAC address this node does not know.
//!
//! A member announces its address every second, and its kernel keeps the address for at most [`LIFETIME`] after the last
//! announcement. A machine that uses the address for longer without announcing it is therefore not a member.
//!
//! The address is then paused, so that it is not taken when that machine is switched off. A host that already holds it
//! keeps it. A machine that announces it every few seconds, such as another cluster's holder, does not pause it.

use membership::time::{Instant, Millis};
use shoal_model::io::floating::{LIFETIME, Mac};

/// Longer than [`LIFETIME`], with a margin for lost announcements.
pub(super) const CONFIRMATION_TIME: Millis = Millis(8_000);
/// How long an unconfirmed machine is reported after its last packet.
const MEMORY: Millis = Millis(60_000);

/// A machine with an unknown MAC address that uses a floating address.
#[derive(Clone, Copy, Debug)]
pub(super) struct ForeignMachine {
    pub mac: Mac,
    /// Since when it has used the address in a way that no member would.
    since: Instant,
    seen_at: Instant,
}

impl ForeignMachine {
    pub(super) fn new(mac: Mac, at: Instant) -> Self {
        Self { mac, since: at, seen_at: at }
    }

    /// A packet that is not evidence of foreign use restarts the confirmation.
    pub(super) fn on_packet(&mut self, mac: Mac, at: Instant, is_evidence: bool) {
        if self.is_confirmed() {
            return;
        }
        let is_continuous = at < self.seen_at + LIFETIME;
        if mac == self.mac && is_continuous && is_evidence {
            self.seen_at = at;
        } else if mac == self.mac || !is_continuous {
            *self = Self::new(mac, at);
        }
    }

    pub(super) fn is_confirmed(self) -> bool {
        self.seen_at >= self.since + CONFIRMATION_TIME
    }

    /// A confirmed machine is remembered until the operator adds the address again.
    pub(super) fn has_expired(self, at: Instant) -> bool {
        !self.is_confirmed() && at >= self.seen_at + MEMORY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuous_use_without_announcements_is_confirmed() {
        let is_confirmed = |interval: usize, until: u64, is_evidence: bool| {
            let mac = Mac([1; 6]);
            let mut machine = ForeignMachine::new(mac, Instant(0));
            for at in (0..=until).step_by(interval) {
                machine.on_packet(mac, Instant(at), is_evidence);
            }
            machine.is_confirmed()
        };
        assert!(is_confirmed(2_000, 8_000, true));
        assert!(!is_confirmed(1_000, LIFETIME.0, true), "a killed member");
        assert!(!is_confirmed(1_000, 60_000, false), "a member that this node does not know");
        assert!(!is_confirmed(9_000, 60_000, true), "a stall of this node");
    }
}
