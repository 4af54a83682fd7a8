//! Faults as data, so that a run's faults can be saved, shrunk and replayed.
//!
//! A [`Fault`] has a kind, target hosts, a duration and a severity. [`draw`] generates one from a seed, [`inject`]
//! applies it, and a later event ([`advance_host_stages`]) ends it. A [`Mix`] selects the kinds in a run and their
//! rates. Every run enables its own subset (swarm testing: Groce et al., 2012), because faults that always occur
//! together mask the bugs that each finds alone. Healing ends any fault that is still active.

mod draw;
pub mod follow_up;
mod inject;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use draw::FailureDomains;
pub use follow_up::FollowUp;

use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// The kinds of fault. Append only: reordering changes the run that a seed produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Power fails on one host, and comes back.
    Crash,
    /// Like `Crash`, but the host comes back with an empty disk, and so as a new node.
    CrashWithDisk,
    /// Power fails on all hosts at once. Each takes its own time to boot.
    PowerLoss,
    /// `kill -9` of shoal alone, which is started again later.
    KillShoal,
    /// shoal and its host's kernel stop responding, as in a paused virtual machine.
    Freeze,
    /// shoal is starved of CPU: each input takes `amount` microseconds.
    SlowLoop,
    /// The network is partitioned into two halves.
    Halves,
    /// A few hosts are partitioned from all others.
    Minority,
    /// Packets pass in one direction only; `amount` 0: nothing leaves the host, 1: nothing reaches it.
    OneWay,
    /// A partition with one host, the first in the list, that can reach both sides.
    Bridge,
    /// Every link loses `amount` in a thousand datagrams.
    Loss,
    /// Like `Loss`, for the links of one host.
    HostLoss,
    /// `amount` in a thousand datagrams are delayed and arrive out of order.
    Reorder,
    /// The engine accepts calls but responds to none.
    EngineHang,
    /// The engine restarts. If `amount` is 1, its containers exit too.
    EngineRestart,
    /// The `amount`-th running container of the host dies.
    ContainerDies,
    /// The `amount`-th running container is removed without shoal's involvement.
    ContainerRemoved,
    DiskFull,
    /// Synced writes take up to `amount` milliseconds.
    DiskSlow,
    /// A wall clock is off by `amount` milliseconds.
    ClockOff,
    /// Several hosts crash one after the other, `amount` milliseconds apart.
    CrashStorm,
    /// All hosts of a rack lose power at once.
    RackLoss,
    /// All hosts of a zone lose power at once.
    ZoneLoss,
    /// The network alternates between partitioned and healed every `amount` milliseconds.
    FlipFlop,
    /// One link between two hosts loses `amount` in a thousand datagrams.
    LinkLoss,
    /// One link has a delay of up to `amount` milliseconds.
    LinkDelay,
    /// Like `LinkDelay`, for all links of one host.
    HostDelay,
    /// `amount` in a thousand datagrams arrive twice.
    Duplicate,
    /// A wall clock jumps an hour ahead, and back at the end.
    ClockJump,
    /// Starts and stops take `amount` times as long.
    EngineSlow,
    /// Every container started on the host dies within seconds.
    CrashLoop,
    /// Pulling an image takes up to `amount` milliseconds on the host.
    SlowPull,
    /// The disk acknowledges writes that a subsequent power failure loses.
    DiskLies,
    /// Power fails during the next write. If `amount` is 1, the file is corrupted, shoal rejects it, and the operator
    /// gives the host an empty disk.
    TornWrite,
    /// The disk is copied now and later restored from that copy, which loses the writes in between.
    RestoredDisk,
    /// The second host comes up with a copy of the first one's disk, and so as the same node.
    ClonedNode,
    /// All spare hosts join at once.
    JoinStorm,
    /// shoal is rolled back to an older release, host by host, and forward again in the same way,
    /// `amount` milliseconds apart.
    RollingUpgrade,
    /// Hosts keep crashing and rebooting, with a new crash about every `amount` milliseconds.
    Churn,
    /// The next disk sync fails, once. Reads still return the written data; the real contents appear when power fails
    /// after `lasts_ms`.
    SyncFails,
    /// The hosts shut down gracefully, all at the same time, and boot again `lasts_ms` after they went down.
    Shutdown,
    /// shoal gets SIGTERM, and is started again `lasts_ms` after it has exited.
    RestartShoal,
    /// SIGSTOP of shoal. Its host's kernel still responds.
    Stall,
    /// shoal may use only `amount` thousandths of a core on each of the hosts.
    CpuLimit,
    /// The router of the host's site gets another public address.
    AddressChange,
    /// The router of the host's site forgets its mappings, as in a reboot.
    MappingLoss,
    /// The hosts stop relaying, but keep running.
    RelayRefusal,
    /// The engines of the hosts answer every request `amount` milliseconds late.
    EngineLag,
}

/// The number of kinds that a [`Mix`] draws from. Later kinds have their own streams, so existing seeds are unaffected.
const MIXED: usize = 40;

/// The kinds that are drawn in any run. The others belong to a workload.
pub const KINDS: [Kind; 44] = [
    Kind::Crash,
    Kind::CrashWithDisk,
    Kind::PowerLoss,
    Kind::KillShoal,
    Kind::Freeze,
    Kind::SlowLoop,
    Kind::Halves,
    Kind::Minority,
    Kind::OneWay,
    Kind::Bridge,
    Kind::Loss,
    Kind::HostLoss,
    Kind::Reorder,
    Kind::EngineHang,
    Kind::EngineRestart,
    Kind::ContainerDies,
    Kind::ContainerRemoved,
    Kind::DiskFull,
    Kind::DiskSlow,
    Kind::ClockOff,
    Kind::CrashStorm,
    Kind::RackLoss,
    Kind::ZoneLoss,
    Kind::FlipFlop,
    Kind::LinkLoss,
    Kind::LinkDelay,
    Kind::HostDelay,
    Kind::Duplicate,
    Kind::ClockJump,
    Kind::EngineSlow,
    Kind::CrashLoop,
    Kind::SlowPull,
    Kind::DiskLies,
    Kind::TornWrite,
    Kind::RestoredDisk,
    Kind::ClonedNode,
    Kind::JoinStorm,
    Kind::RollingUpgrade,
    Kind::Churn,
    Kind::SyncFails,
    Kind::Shutdown,
    Kind::RestartShoal,
    Kind::Stall,
    Kind::CpuLimit,
];

impl fmt::Display for Kind {
    /// As in files: `crash-with-disk`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, letter) in format!("{self:?}").chars().enumerate() {
            if letter.is_ascii_uppercase() && n > 0 {
                f.write_str("-")?;
            }
            write!(f, "{}", letter.to_ascii_lowercase())?;
        }
        Ok(())
    }
}

/// A fault. Hosts are identified by index; indices that do not exist in the run are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub kind: Kind,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<u32>,
    /// The fault's duration.
    #[serde(default)]
    pub lasts_ms: u64,
    /// The severity, whose meaning depends on the kind.
    #[serde(default)]
    pub amount: i64,
}

/// The kinds of fault in a run, and their rates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix {
    /// Each kind with the longest pause between two of its faults.
    pub rates: Vec<(Kind, Span)>,
}

/// The shortest pause between two faults of one kind.
const SHORTEST_PAUSE: Span = Span::secs(1);

impl Mix {
    pub fn draw(rng: &mut SimRng) -> Self {
        let enabled = rng.between(2, 8) as usize;
        let mut kinds = KINDS[..MIXED].to_vec();
        rng.shuffle(&mut kinds);
        kinds.truncate(enabled);
        kinds.sort();
        let rates = kinds.into_iter().map(|kind| (kind, Span::secs(rng.between(10, 240))));
        Self { rates: rates.collect() }
    }

    pub fn only(kinds: &[Kind], pause: (Span, Span)) -> Self {
        Self { rates: kinds.iter().map(|kind| (*kind, pause.1)).collect() }
    }

    /// Draws the pause before a kind's next fault: usually short, at most `longest`.
    pub fn pause(longest: Span, rng: &mut SimRng) -> Span {
        rng.long_tailed(SHORTEST_PAUSE, longest.max(SHORTEST_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_listed_in_order_and_display_as_their_serialized_names() {
        for (n, kind) in KINDS.iter().enumerate() {
            assert_eq!(*kind as usize, n);
            let fault = Fault { kind: *kind, hosts: vec![1], lasts_ms: 5, amount: -1 };
            let text = toml::to_string(&fault).unwrap_or_default();
            assert!(text.contains(&format!("\"{kind}\"")), "{text}");
            assert_eq!(toml::from_str(&text), Ok(fault));
        }
        assert_eq!(KINDS[MIXED - 1], Kind::SyncFails);
    }
}
