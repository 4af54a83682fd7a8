//! The outline of a random run: its size, its density of faults and its workloads. Each is drawn independently of the
//! others, so that every combination occurs.
//!
//! Half of the runs have one fault at a time, with pauses for recovery. The others mix two to eight kinds of fault,
//! which overlap. To add a workload, give it a variant and a share.

use std::collections::BTreeSet;

use crate::kernel::rng::{SimRng, Stream};

/// An optional part of a run. Workloads are generated in this order, and may modify the services of earlier ones.
/// Append only: a workload's position selects its random stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Plain services that are created, scaled, updated and removed, and drains.
    Services,
    Jobs,
    OneShots,
    /// Services with a constraint on a node label that changes.
    Labels,
    /// Services with replicated volumes.
    Databases,
    /// Operators prune, edit, import and promote the first database's volume, if there is one.
    Tampering,
    /// Secrets and configs for the services above.
    Assets,
    /// Networks and published ports for the services above.
    Networks,
    /// Probes, migrations, canaries and scaling to zero.
    Deployments,
    /// A start order and a scheduled job.
    StartConditions,
    Kubernetes,
    /// A StatefulSet whose claims are deleted and created again.
    Claims,
    /// Autoscaled queue workers.
    Workers,
    /// A full cluster with priorities and quotas, in which databases preempt other tasks or wait.
    Sharing,
    JoinInPartition,
    /// A second cluster with restricted hosts.
    Pools,
    TokenRevocation,
    HostRevocation,
    ForcedRemoval,
    /// Graceful reboots and restarts.
    Maintenance,
    /// Stalls and CPU limits.
    Overload,
    /// Engines that are slow or hang, and disks that are slow or full.
    SlowHosts,
    /// A database whose predeploy job writes its replicated volume.
    Migrations,
    /// After healing, a rollback to a spec that has become inadmissible.
    Rollback,
    /// After healing, a backup is restored on a new host.
    Restore,
    /// Backups every minute, to a target that sometimes fails.
    Backups,
    /// A notification target, and an outage that lasts throughout the faults.
    Notifications,
    /// Releases of a stack that overlap, fail, are interrupted and are rolled back.
    Stack,
    /// A second cluster with network policies.
    Policies,
    /// A second cluster with one trial of Kubernetes' controllers.
    Controllers,
    /// A second cluster whose pods have a ServiceAccount.
    Accounts,
    /// Services that prefer the replicas in the client's zone.
    ZonePreference,
    /// A second cluster that orders wildcard certificates.
    Certificates,
    /// Floating addresses on a LAN, at a provider and in DNS.
    Addresses,
    /// Hosts behind NAT, address changes, and the loss of mappings and relays.
    Nat,
    /// A second cluster that is too large for all-to-all probing.
    Observers,
    /// After healing, a graceful reboot of a volume's writer, if there is one.
    WriterReboot,
    /// The majority changes sides or restarts during a partition, while a fenced service runs.
    ShiftingMajority,
    /// Engines that answer every request late, for minutes.
    LaggingEngines,
    /// A second cluster with a database that elects its primary.
    Primary,
    /// Groups that are updated, scaled, drained and rebooted, and whose members are skipped and replaced.
    MemberGroups,
    /// A second cluster in which a standby is down for a while.
    LostStandby,
    /// All volumes are small.
    SmallVolumes,
    /// The streams of large plain volumes start from cached hashes, so a planned move waits for a reread.
    HashCaches,
    /// A former writer's volumes are large enough to be reused for its standby copy.
    ReusedData,
    /// Services with a volume each, which join and leave bundles.
    Bundles,
    /// A second cluster that grows from one or two hosts during faults, with default partition policies.
    Growth,
}

/// The number of runs in a thousand that have each workload.
const SHARES: &[(Workload, u32)] = &[
    (Workload::Services, 350),
    (Workload::Jobs, 250),
    (Workload::OneShots, 250),
    (Workload::Labels, 200),
    (Workload::Databases, 550),
    (Workload::Tampering, 500),
    (Workload::Assets, 250),
    (Workload::Networks, 300),
    (Workload::Deployments, 70),
    (Workload::StartConditions, 80),
    (Workload::Kubernetes, 60),
    (Workload::Claims, 80),
    (Workload::Workers, 50),
    (Workload::Sharing, 70),
    (Workload::JoinInPartition, 50),
    (Workload::Pools, 50),
    (Workload::TokenRevocation, 70),
    (Workload::HostRevocation, 70),
    (Workload::ForcedRemoval, 70),
    (Workload::Maintenance, 250),
    (Workload::Overload, 150),
    (Workload::SlowHosts, 200),
    (Workload::Migrations, 60),
    (Workload::Rollback, 100),
    (Workload::Restore, 100),
    (Workload::Backups, 150),
    (Workload::Notifications, 100),
    (Workload::Stack, 100),
    (Workload::Policies, 50),
    (Workload::Controllers, 100),
    (Workload::Accounts, 50),
    (Workload::ZonePreference, 100),
    (Workload::Certificates, 50),
    (Workload::Addresses, 100),
    (Workload::Nat, 150),
    (Workload::Observers, 50),
    (Workload::WriterReboot, 350),
    (Workload::ShiftingMajority, 100),
    (Workload::LaggingEngines, 120),
    (Workload::Primary, 50),
    (Workload::MemberGroups, 120),
    (Workload::ReusedData, 400),
    (Workload::LostStandby, 70),
    (Workload::SmallVolumes, 500),
    (Workload::HashCaches, 600),
    (Workload::Bundles, 150),
    (Workload::Growth, 120),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultDensity {
    None,
    /// The cluster recovers between faults, so the checks have few excuses.
    Sparse,
    /// Several kinds of fault overlap.
    Dense,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    pub hosts: u32,
    /// The duration of the fault phase.
    pub fault_secs: u64,
    pub density: FaultDensity,
    pub workloads: BTreeSet<Workload>,
}

impl Profile {
    /// Most runs are small and short, because the cost of a run grows with the square of its hosts.
    pub fn draw(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, Stream::Profile);
        let hosts = match rng.below(100) {
            0..10 => 2,
            10..68 => 3,
            68..85 => 4,
            85..96 => 5,
            96..99 => 7,
            _ => 9,
        };
        let density = if rng.per_mille(500) { FaultDensity::Sparse } else { FaultDensity::Dense };
        let mut fault_secs = match density {
            _ if rng.per_mille(60) => rng.between(200, 400),
            FaultDensity::Sparse => rng.between(80, 160),
            _ => rng.between(40, 110),
        };
        let drawn = SHARES.iter().filter(|(_, share)| rng.per_mille(*share));
        let mut workloads: BTreeSet<Workload> = drawn.map(|(workload, _)| *workload).collect();
        // Every run needs replicas for its faults to hit.
        if !workloads.contains(&Workload::Databases) {
            workloads.insert(Workload::Services);
        }
        if workloads.contains(&Workload::LaggingEngines) {
            fault_secs = fault_secs.max(180);
        }
        Self { hosts, fault_secs, density, workloads }
    }

    /// A run with one workload and no other faults than its own.
    pub fn only(workload: Workload, hosts: u32, fault_secs: u64) -> Self {
        Self { hosts, fault_secs, density: FaultDensity::None, workloads: [workload].into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_two_workloads_meet() {
        let runs: Vec<_> = (0..5_000).map(|seed| Profile::draw(seed).workloads).collect();
        for (one, _) in SHARES {
            for (other, _) in SHARES {
                assert!(
                    runs.iter().any(|run| run.contains(one) && run.contains(other)),
                    "{one:?} and {other:?}"
                );
            }
        }
    }
}
