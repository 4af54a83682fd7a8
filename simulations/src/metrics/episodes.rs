//! Outage episodes as users experience them: from the first slot becoming unavailable until all slots are served again.

use crate::kernel::time::{At, Span};

#[derive(Clone, Debug, Default)]
pub(super) struct Episodes {
    since: Option<At>,
    /// Whether any slot of this episode has recovered.
    recovering: bool,
    pub(super) first: Vec<Span>,
    pub(super) full: Vec<Span>,
}

impl Episodes {
    /// Updates the episode after gaps were opened or discarded.
    pub(super) fn update(&mut self, at: At, open: usize) {
        if open == 0 {
            // The missing slots are no longer desired, which does not count as a recovery.
            self.since = None;
        } else if self.since.is_none() {
            self.since = Some(at);
            self.recovering = false;
        }
    }

    /// Records that a gap closed, with `open` gaps remaining.
    pub(super) fn on_gap_closed(&mut self, at: At, open: usize) {
        let Some(since) = self.since else { return };
        if !self.recovering {
            self.recovering = true;
            self.first.push(at.since(since));
        }
        if open == 0 {
            self.full.push(at.since(since));
            self.since = None;
        }
    }
}
