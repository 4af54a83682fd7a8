//! Chooses the replica counts of a rollback.

/// The replica counts of one service.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaCounts {
    pub current: u64,
    /// In the latest deploy, if that is known.
    pub deployed: Option<u64>,
    /// In the release that the rollback returns to.
    pub target: u64,
}

impl ReplicaCounts {
    /// The target's count, unless that would stop the service, or take away replicas that were added since the latest deploy.
    pub fn after_rollback(self) -> u64 {
        let was_scaled = self.deployed != Some(self.current);
        if self.target == 0 || was_scaled { self.current.max(self.target) } else { self.target }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_keeps_added_replicas_and_stops_no_service() {
        for (current, deployed, target, expected, case) in [
            (3, Some(3), 2, 2, "the file has changed the count"),
            (6, Some(3), 2, 6, "scaled up by hand"),
            (6, None, 2, 6, "the latest deploy is unknown"),
            (0, Some(3), 2, 2, "stopped by hand"),
            (1, Some(1), 0, 1, "the target was recorded during maintenance"),
            (0, Some(0), 0, 0, "it has never run"),
        ] {
            let counts = ReplicaCounts { current, deployed, target };
            assert_eq!(counts.after_rollback(), expected, "{case}");
        }
    }
}
