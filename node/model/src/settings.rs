//! A node's timeouts, intervals and limits, with profiles for LAN, WAN and single-machine clusters.

use std::net::Ipv4Addr;

use membership::detector::Timing;
use membership::time::Millis;

use crate::timing::TimingProfile;

/// Settings of the core. All durations are virtual in the simulator.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Recorded in this node's admission, because the timeouts of fencing depend on the profiles of all members.
    pub profile: TimingProfile,
    /// Probing and verdicts.
    pub timing: Timing,
    /// Timeout of the initial sync, during which a node that has started or resumed queries its peers before any
    /// failover. The sync ends early once a peer has answered in full. Range 500 ms to 60 s.
    pub initial_sync_timeout: Millis,
    /// Delay between the ranks of an orphaned slot's candidates: rank k waits k times this for a better candidate's
    /// claim. Twice the time that an update takes to reach all members. Range 100 ms to 10 s.
    pub takeover_delay: Millis,
    /// Whether stateless replicas of a silent host are started before the verdict.
    pub early_failover: bool,
    /// Minimum interval between reconciliation passes, which coalesces bursts. Range 1 to 100 ms.
    pub pass_interval: Millis,
    /// Maximum number of concurrent container starts. Engine throughput levels off at 4 to 8; more only adds latency.
    pub max_starting: usize,
    /// A task fails if it runs for this long without a result of its health check, unless the check allows more time.
    pub start_timeout: Millis,
    /// Restart delay after the first failure, if the spec sets none. Doubles with each consecutive failure.
    pub restart_delay: Millis,
    /// Maximum restart delay, unless the spec's own delay is longer.
    pub restart_delay_max: Millis,
    /// A task that ran at least this long resets the failure count.
    pub stable_after: Millis,
    /// Number of consecutive failures after which a slot is left to another node, if there is one.
    pub give_up_after: u32,
    /// How long this node is then excluded from that slot. Doubles each time, up to an hour.
    pub exclude_for: Millis,
    /// How long an engine may be unresponsive before its node's replicas are started elsewhere.
    pub engine_grace: Millis,
    /// Interval for listing all containers, to repair the effects of missed events.
    pub resync: Millis,
    /// Anti-entropy interval: how often the records are compared with one random peer.
    pub sync_interval: Millis,
    /// How long a change may wait for a second disk before the client is notified.
    pub store_deadline: Millis,
    /// How long membership must be stable before rebalancing starts.
    pub rebalance_after: Millis,
    /// Interval between rebalancing steps on one node. 0 disables rebalancing.
    pub rebalance_every: Millis,
    /// How long a leaving node tries to hand its replicas over.
    pub leave_timeout: Millis,
    /// Set if this node has a host provisioning hook.
    pub pool: Option<HostPool>,
    /// Set on a restricted host: the name of its pool.
    pub restricted_to: Option<String>,
    /// This host's name servers. Automatically chosen subnets avoid them.
    pub name_servers: Vec<Ipv4Addr>,
    /// Whether this host can freeze containers, which the writer of a fenced volume needs.
    pub can_freeze: bool,
    /// Number of finished tasks kept per slot, like Swarm's `TaskHistoryRetentionLimit`.
    pub history: usize,
}

impl Settings {
    /// How long a task that receives traffic is announced as draining before it is stopped: the time to notify all
    /// nodes, plus a margin for requests in flight.
    pub fn drain_period(&self) -> Millis {
        Millis(1_000 + self.takeover_delay.0 / 2)
    }

    /// The profile for up to a few hundred hosts with round-trip times below about 10 ms.
    pub fn lan() -> Self {
        Self {
            profile: TimingProfile::Lan,
            timing: Timing::lan(),
            initial_sync_timeout: Millis(4_000),
            takeover_delay: Millis(1_000),
            early_failover: true,
            pass_interval: Millis(5),
            max_starting: 8,
            start_timeout: Millis(300_000),
            restart_delay: Millis(500),
            restart_delay_max: Millis(60_000),
            stable_after: Millis(30_000),
            give_up_after: 5,
            exclude_for: Millis(600_000),
            engine_grace: Millis(60_000),
            resync: Millis(30_000),
            sync_interval: Millis(2_000),
            store_deadline: Millis(10_000),
            rebalance_after: Millis(30_000),
            rebalance_every: Millis(1_000),
            leave_timeout: Millis(120_000),
            pool: None,
            restricted_to: None,
            name_servers: Vec::new(),
            can_freeze: true,
            history: 5,
        }
    }

    /// The profile for several nodes on one machine, as in tests and the demo.
    pub fn local() -> Self {
        Self {
            profile: TimingProfile::Local,
            timing: Timing::local(),
            initial_sync_timeout: Millis(2_000),
            takeover_delay: Millis(500),
            engine_grace: Millis(20_000),
            resync: Millis(10_000),
            sync_interval: Millis(1_000),
            rebalance_after: Millis(5_000),
            rebalance_every: Millis(500),
            ..Self::lan()
        }
    }

    /// The profile for hosts on several continents.
    pub fn wan() -> Self {
        Self {
            profile: TimingProfile::Wan,
            timing: Timing::wan(),
            initial_sync_timeout: Millis(15_000),
            takeover_delay: Millis(3_000),
            early_failover: false,
            engine_grace: Millis(120_000),
            resync: Millis(60_000),
            sync_interval: Millis(5_000),
            store_deadline: Millis(20_000),
            rebalance_after: Millis(300_000),
            rebalance_every: Millis(5_000),
            ..Self::lan()
        }
    }
}

/// Settings for provisioning and deprovisioning hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPool {
    /// Bounds on the number of members, including those that were not provisioned by shoal.
    pub min: usize,
    pub max: usize,
    /// How long a host must be surplus before it is deprovisioned.
    pub scale_down_delay: Millis,
    /// The member that provisioned hosts resemble. If `None`, they are assumed to be unlabelled and as large as an
    /// existing member.
    pub like: Option<String>,
    /// If set, decisions are only logged.
    pub dry_run: bool,
}
