//! Failure detector settings and their three profiles.

use crate::time::Millis;

/// The detector's intervals and thresholds. The values are not validated, so prefer one of the profiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Milliseconds between two rounds of probes.
    pub probe_interval: Millis,
    /// The probe timeout, including indirect probes, which start at half of it. Must exceed twice the slowest round
    /// trip.
    pub probe_timeout: Millis,
    /// The number of results in an edge's sliding window.
    pub window: u32,
    /// An edge goes down when the window has this many failures. A crash is detected after about `edge_down_at *
    /// probe_interval + probe_timeout`.
    pub edge_down_at: u32,
    /// A down edge comes up when the window has at most this many failures. Keep it far below `edge_down_at`, or a bad
    /// link makes the member flap. The cost is a recovery time of `(window - edge_up_at) * probe_interval`.
    pub edge_up_at: u32,
    /// The number of members asked for an indirect probe before a probe counts as failed.
    pub indirect_helpers: usize,
    /// An edge that is down is probed only every n-th interval, until it responds.
    pub down_probe_every: u64,
    /// A tick this late discards the probes in flight, since their responses may be waiting unread.
    pub loop_late: Millis,
    /// A tick this late counts as a freeze, and suspends failover.
    pub freeze: Millis,
    /// How long a node that suspects itself suspends accusations and failover, counted from the start of the suspicion.
    /// The last survivor continues alone after this.
    pub self_suspect_hold: Millis,
    /// The grace period for a member whose host responds but whose shoal process is gone or stalled. A stall is reported
    /// only after two fifths of this time.
    pub gone_grace: Millis,
    /// How long a recovery from down counts as a flap.
    pub flap_memory: Millis,
    /// How long reports are batched before evaluation in a large cluster.
    pub gathers: Millis,
}

impl Timing {
    /// The profile for one machine, as in `shoal demo` and tests. A crash is agreed on in about 1 s.
    pub const fn local() -> Self {
        Self {
            probe_interval: Millis(100),
            probe_timeout: Millis(400),
            self_suspect_hold: Millis(2_000),
            gone_grace: Millis(10_000),
            gathers: Millis(10),
            ..Self::lan()
        }
    }

    /// The default profile. A crash is agreed on in about 2 s, and a 1 s freeze causes no verdict.
    pub const fn lan() -> Self {
        Self {
            probe_interval: Millis(250),
            probe_timeout: Millis(400),
            window: 10,
            edge_down_at: 6,
            edge_up_at: 1,
            indirect_helpers: 3,
            down_probe_every: 4,
            loop_late: Millis(150),
            freeze: Millis(1_000),
            self_suspect_hold: Millis(3_000),
            gone_grace: Millis(20_000),
            flap_memory: Millis::from_secs(600),
            gathers: Millis(25),
        }
    }

    /// The profile for multiple sites with round trips of up to 800 ms. A crash is agreed on in about 8 s.
    pub const fn wan() -> Self {
        Self {
            probe_interval: Millis(1_000),
            probe_timeout: Millis(2_000),
            loop_late: Millis(500),
            freeze: Millis(4_000),
            self_suspect_hold: Millis(12_000),
            gone_grace: Millis(60_000),
            gathers: Millis(250),
            ..Self::lan()
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::lan()
    }
}
