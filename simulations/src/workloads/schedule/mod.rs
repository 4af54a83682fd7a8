//! A random run as data: its hosts, and a timed list of faults and commands.
//!
//! The list is generated from a seed before the run begins ([`Schedule::draw`]), so it can be saved, shrunk and
//! replayed. Removing a step does not perturb the others, as it would if steps were drawn during the run. Links, disks,
//! engines and cores still draw from the seed at run time, each from its own stream.

mod bundles;
mod deployments;
mod draw;
mod faults;
mod file;
mod kubernetes;
mod member_groups;
mod nat;
mod profile;
mod sharing;
pub mod shrink;
mod stacks;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::io::floating::TLS_API_LABEL;
use shoal_model::spec::routes::PORTS_LABEL;

pub use file::FileError;
pub use profile::{FaultDensity, Profile, Workload};

use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::metrics::Outcome;
use crate::models::links::HostIx;
use crate::models::nat::Site;
use crate::models::node_core::CoreFactory;
use crate::run::faults::Kind;
use crate::run::operators::ActionGenerator;
use crate::run::operators::stacks::StackService;

use crate::run::{Run, RunSpec, RunStep, StepAction};

/// The version that files are written in.
pub const VERSION: u16 = 1;

/// All hosts have started by this time.
const UP_MS: u64 = 8_000;
/// How long operators work before faults begin.
const FAULT_FREE_MS: u64 = 20_000;

/// A complete run, except for the random choices made at run time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    pub version: u16,
    pub seed: u64,
    /// The number of initial hosts. Spare hosts have the following indices.
    pub hosts: u32,
    #[serde(default)]
    pub spare: u32,
    /// The number of zones; `per_rack` is the number of hosts per rack. 0 means none.
    #[serde(default)]
    pub zones: u32,
    #[serde(default)]
    pub per_rack: u32,
    #[serde(default)]
    pub clocks_off_ms: u64,
    /// Lost engine events per thousand; `start_fails` is spurious start failures per thousand.
    #[serde(default)]
    pub events_lost: u32,
    #[serde(default)]
    pub start_fails: u32,
    /// There is no registry: hosts get images from each other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local_images: bool,
    /// The host that is removed by force after healing, while it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expelled: Option<u32>,
    /// The host that is revoked after healing, and then tries to join again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<u32>,
    /// The host that is isolated after healing, while a user's token is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misses_revocation: Option<u32>,
    /// Whether a former writer reuses its data when it becomes a standby.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reuses_data: bool,
    /// Whether a second cluster, with restricted hosts, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pools: bool,
    /// Whether the seed's trial of Kubernetes' controllers is run, in a cluster of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub controllers: bool,
    /// Whether a second cluster, with network policies, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub policies: bool,
    /// Whether a second cluster, with a ServiceAccount, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accounts: bool,
    /// Whether a second cluster, with wildcard certificates, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certificates: bool,
    /// Whether a second cluster, too large for all-to-all probing, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub observers: bool,
    /// Whether a second cluster, with a database that elects its primary, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary: bool,
    /// Whether a second cluster, which loses a standby, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost_standby: bool,
    /// Whether a second cluster, which grows from one or two hosts, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub growth: bool,
    /// Whether the volumes are small, so that a standby that is down is soon replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub small_volumes: bool,
    /// Whether plain volumes have a hash cache, unless they are small.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hash_caches: bool,
    /// Whether hosts serve HTTP, and releases must end after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deployments: bool,
    /// Whether priorities, shares, dedicated hosts and drains in turn are checked after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sharing: bool,
    /// Whether Kubernetes objects are applied and checked after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kubernetes: bool,
    /// Whether claims are deleted after healing, and must then start empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub claims: bool,
    /// Whether the lost members of groups are replaced after healing, and the groups must then complete an update and
    /// a reboot of several hosts at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub member_groups: bool,
    /// Whether an inadmissible rollback is tried after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    /// Whether the writer of a volume is rebooted after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// Whether a backup is restored on a new host after healing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore: bool,
    /// Whether a backup target is added before the faults begin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups: bool,
    /// Whether floating addresses are added before the faults begin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub addresses: bool,
    /// Whether a notification target is added before the faults begin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub notifications: bool,
    /// The stack file that is deployed again after healing, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stack: Vec<StackService>,
    /// The LANs behind NAT. All other hosts are public.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<Site>,
    /// When healing begins, relative to the start.
    pub heal_ms: u64,
    #[serde(default)]
    pub steps: Vec<RunStep>,
}

impl Schedule {
    /// Generates the random run of a seed: a small cluster, operator actions, and a few minutes of faults.
    pub fn draw(seed: u64) -> Self {
        Self::draw_for(seed, None)
    }

    /// Like [`Self::draw`], with an optional duration of the fault phase in seconds.
    pub fn draw_for(seed: u64, fault_secs: Option<u64>) -> Self {
        let profile = Profile::draw(seed);
        Self::generate(
            seed,
            &Profile { fault_secs: fault_secs.unwrap_or(profile.fault_secs), ..profile },
        )
    }

    /// Generates a run with the given outline.
    pub fn generate(seed: u64, profile: &Profile) -> Self {
        let mut rng = SimRng::new(seed, Stream::Workload);
        let mut schedule = Self {
            version: VERSION,
            seed,
            hosts: profile.hosts,
            zones: if rng.per_mille(300) { 3 } else { 0 },
            per_rack: if rng.per_mille(300) { 2 } else { 0 },
            clocks_off_ms: rng.between(0, 500),
            events_lost: [0, 0, 0, 20][rng.index(4)],
            start_fails: [0, 0, 50][rng.index(3)],
            local_images: rng.per_mille(250),
            heal_ms: UP_MS + FAULT_FREE_MS + profile.fault_secs * 1000,
            ..Self::default()
        };
        if profile.workloads.contains(&Workload::JoinInPartition) {
            schedule.spare = 3;
        }
        schedule.draw_faults(profile.density);
        let max_replicas = rng.between(2, (2 * u64::from(profile.hosts)).min(12));
        for workload in &profile.workloads {
            let mut rng = SimRng::substream(seed, Stream::Workload, *workload as u32);
            schedule.draw_workload(*workload, max_replicas, &mut rng);
        }
        schedule.steps.sort_by_key(|step| step.at_ms);
        schedule
    }

    fn draw_workload(&mut self, workload: Workload, max_replicas: u64, rng: &mut SimRng) {
        let host = Some(rng.below(u64::from(self.hosts)) as u32);
        match workload {
            Workload::Services => self.draw_services(max_replicas, rng),
            Workload::Jobs => self.draw_jobs(max_replicas, rng),
            Workload::OneShots => self.draw_once(max_replicas, rng),
            Workload::Labels => self.draw_labels(max_replicas, rng),
            Workload::Databases => self.draw_databases(rng),
            Workload::Tampering => self.draw_tampering(rng),
            Workload::Assets => self.draw_assets(rng),
            Workload::Networks => self.draw_networks(rng),
            Workload::ZonePreference => self.draw_zone_preference(rng),
            Workload::Deployments => self.draw_deployments(rng),
            Workload::StartConditions => self.draw_start_conditions(rng),
            Workload::Kubernetes => self.draw_kubernetes(rng),
            Workload::Claims => self.draw_claims(rng),
            Workload::Workers => self.draw_workers(rng),
            Workload::MemberGroups => self.draw_member_groups(rng),
            Workload::Bundles => self.draw_bundles(rng),
            Workload::Sharing => self.draw_sharing(rng),
            Workload::Migrations => self.draw_migrations(rng),
            Workload::Nat => self.draw_nat(rng),
            Workload::Stack => self.draw_stack(rng),
            Workload::Rollback => self.rollback = true,
            Workload::WriterReboot => self.reboot = true,
            Workload::ReusedData => self.reuses_data = true,
            Workload::Restore => self.restore = true,
            Workload::Backups => self.backups = true,
            Workload::Addresses => self.addresses = true,
            Workload::Notifications => self.notifications = true,
            Workload::Controllers => self.controllers = true,
            Workload::Accounts => self.accounts = true,
            Workload::Certificates => self.certificates = true,
            Workload::Observers => self.observers = true,
            Workload::Primary => self.primary = true,
            Workload::Growth => self.growth = true,
            Workload::LostStandby => self.lost_standby = true,
            Workload::SmallVolumes => self.small_volumes = true,
            Workload::HashCaches => self.hash_caches = true,
            Workload::Pools => self.pools = true,
            Workload::Policies => self.policies = true,
            Workload::TokenRevocation => self.misses_revocation = host,
            Workload::JoinInPartition
            | Workload::ShiftingMajority
            | Workload::HostRevocation
            | Workload::ForcedRemoval
                if self.hosts < 3 => {}
            Workload::JoinInPartition => self.draw_join_in_partition(rng),
            Workload::ShiftingMajority => self.draw_shifting_majority(rng),
            Workload::HostRevocation => self.revoked = host,
            Workload::ForcedRemoval => self.expelled = host,
            Workload::Maintenance => {
                self.draw_occasional(&[Kind::Shutdown, Kind::RestartShoal], rng)
            }
            Workload::LaggingEngines => self.draw_early(Kind::EngineLag, rng),
            Workload::Overload => self.draw_occasional(&[Kind::Stall, Kind::CpuLimit], rng),
            Workload::SlowHosts => self.draw_occasional(
                &[Kind::EngineSlow, Kind::EngineHang, Kind::DiskSlow, Kind::DiskFull],
                rng,
            ),
        }
    }

    fn draw_services(&mut self, max_replicas: u64, rng: &mut SimRng) {
        let mut generator = ActionGenerator::new(5, max_replicas, self.hosts);
        let mut at_ms = UP_MS + 1_000;
        while at_ms < self.heal_ms {
            let on = rng.below(u64::from(self.hosts)) as u32;
            if let Some(act) = generator.draw(rng) {
                self.steps.push(RunStep { at_ms, action: StepAction::Operator { on, act } });
            }
            at_ms += rng.long_tailed(Span::ms(200), Span::secs(20)).as_ms();
        }
    }

    /// How the run is set up.
    pub fn spec(&self, verbose: bool) -> RunSpec {
        let all = (self.hosts + self.spare) as usize;
        let mut spec = RunSpec {
            verbose,
            spare: self.spare as usize,
            clocks_off_ms: self.clocks_off_ms,
            ..RunSpec::plain(self.seed, all)
        };
        for (n, host) in spec.hosts.iter_mut().enumerate() {
            let number = n as u32;
            if let Some(zone) = number.checked_rem(self.zones) {
                host.zone = format!("z{zone}");
            }
            if let Some(rack) = number.checked_div(self.per_rack) {
                host.labels.insert("rack".to_owned(), format!("r{rack}"));
            }
            let disk = if n % 2 == 0 { "ssd" } else { "hdd" };
            host.labels.insert("disk".to_owned(), disk.to_owned());
            if self.deployments {
                host.labels.insert(PORTS_LABEL.to_owned(), "80".to_owned());
            }
        }
        let mut rng = SimRng::substream(self.seed, Stream::Workload, Workload::Addresses as u32);
        if self.addresses && rng.per_mille(400) {
            // All hosts but one have a listener.
            let lacking = rng.index(self.hosts as usize);
            for (_, host) in spec.hosts.iter_mut().enumerate().filter(|(n, _)| *n != lacking) {
                host.labels.insert(TLS_API_LABEL.to_owned(), ":2376".to_owned());
            }
        }
        spec.engine.events_lost = self.events_lost;
        spec.engine.start_fails = self.start_fails;
        spec.engine.registry = !self.local_images;
        spec
    }

    /// Runs the schedule with all checks.
    pub fn run(&self, verbose: bool, factory: CoreFactory) -> Outcome {
        self.run_with(verbose, factory, |_| {})
    }

    /// Runs the schedule after `prepare` has had the chance to add a watcher or a check.
    pub fn run_with(
        &self,
        verbose: bool,
        factory: CoreFactory,
        prepare: impl FnOnce(&mut Run),
    ) -> Outcome {
        let factory = std::rc::Rc::new(factory);
        let shared = || -> CoreFactory {
            let factory = factory.clone();
            Box::new(move |args| factory(args))
        };
        let mut run = Run::new(&self.spec(verbose), shared());
        run.world.set_sites(&self.sites);
        run.world.has_small_volumes = self.small_volumes;
        run.world.uses_hash_caches = self.hash_caches;
        prepare(&mut run);
        run.world.reuses_data = self.reuses_data;
        run.world.trace.record(
            At::ZERO,
            true,
            format_args!("{} hosts, {:?}", self.hosts, self.count_faults()),
        );
        run.schedule_steps(&self.steps);
        if self.backups {
            run.until(At::ZERO + Span::ms(self.heal_ms.min(UP_MS + FAULT_FREE_MS)));
            run.add_backup_target();
        }
        if self.notifications {
            run.until(At::ZERO + Span::ms(self.heal_ms.min(UP_MS + FAULT_FREE_MS)));
            run.begin_notifications();
        }
        if self.addresses {
            run.until(At::ZERO + Span::ms(self.heal_ms.min(UP_MS + FAULT_FREE_MS)));
            run.add_addresses();
        }
        run.until(At::ZERO + Span::ms(self.heal_ms));
        run.heal();
        if self.backups {
            run.require_backups();
        }
        if self.notifications {
            run.require_notifications();
        }
        if self.addresses {
            run.require_addresses();
        }
        if let Some(host) = self.expelled {
            run.expel(HostIx(host));
        }
        if let Some(host) = self.revoked {
            run.revoke(HostIx(host));
        }
        if let Some(host) = self.misses_revocation {
            run.revoke_user_token(HostIx(host));
        }
        if self.member_groups {
            run.require_member_groups();
        }
        if self.deployments {
            run.require_releases();
            run.require_open_requests_to_finish();
            run.require_sleep_and_wakeup();
        }
        if self.kubernetes {
            run.require_kubernetes();
        }
        if self.claims {
            run.require_claims_to_start_empty();
        }
        if self.sharing {
            run.require_sharing();
        }
        if !self.stack.is_empty() {
            run.require_deploys(&self.stack);
        }
        if self.rollback {
            run.require_one_admission();
        }
        if self.restore {
            run.require_restore_to_hold(shared());
        }
        run.require_bundles();
        run.require_autoscaling();
        if self.reboot {
            run.reboot_a_writer();
        }
        if self.member_groups {
            run.reboot_members_together();
        }
        run.require_liveness();
        let mut outcome = run.finish();
        let mut others = Vec::new();
        if self.pools {
            others.push(crate::run::run_with_pools(self.seed, verbose, shared()));
        }
        if self.policies {
            others.push(crate::run::run_with_policies(self.seed, verbose, shared()));
        }
        if self.controllers {
            others.push(crate::run::Trial::of_seed(self.seed).run(self.seed, verbose, shared()));
        }
        if self.certificates {
            others.push(crate::run::run_with_certificates(self.seed, verbose, shared()));
        }
        if self.accounts {
            others.push(crate::run::run_with_accounts(self.seed, verbose, shared()));
        }
        if self.primary {
            others.push(crate::run::run_with_primary(self.seed, verbose, shared()));
        }
        if self.lost_standby {
            others.push(crate::run::LostStandby::of_seed(self.seed).run(
                self.seed,
                verbose,
                shared(),
            ));
        }
        if self.growth {
            let initial_hosts = 1 + usize::from(self.seed % 2 == 1);
            others.push(crate::run::run_with_growth(self.seed, initial_hosts, verbose, shared()));
        }
        if self.observers {
            let fault = crate::run::ObserverFault::of_seed(self.seed);
            others.push(fault.run(self.seed, verbose, shared()));
        }
        for second in others {
            outcome.count += second.count;
            outcome.coverage.merge(&second.coverage);
            outcome.violations.extend(second.violations);
        }
        outcome
    }

    /// How many faults of each kind are on the list.
    pub fn count_faults(&self) -> BTreeMap<Kind, u64> {
        let mut counts = BTreeMap::new();
        for step in &self.steps {
            if let StepAction::Fault(fault) = &step.action {
                *counts.entry(fault.kind).or_default() += 1;
            }
        }
        counts
    }
}

/// Generates and executes the random run of a seed.
pub fn random(seed: u64, verbose: bool, factory: CoreFactory) -> Outcome {
    Schedule::draw(seed).run(verbose, factory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::faults::KINDS;
    use crate::run::operators::OperatorAction;

    #[test]
    fn schedules_are_deterministic_and_cover_every_fault_kind() {
        assert_eq!(Schedule::draw(5), Schedule::draw(5));
        assert_ne!(Schedule::draw(5).steps, Schedule::draw(6).steps);
        let mut counts = BTreeMap::new();
        for seed in 1..200 {
            let schedule = Schedule::draw(seed);
            assert!(schedule.steps.is_sorted_by_key(|step| step.at_ms));
            counts.extend(schedule.count_faults());
        }
        let of_workloads =
            [Kind::AddressChange, Kind::MappingLoss, Kind::RelayRefusal, Kind::EngineLag];
        assert!(counts.keys().eq(KINDS.iter().chain(&of_workloads)), "{counts:?}");
    }

    #[test]
    fn extra_mixes_add_faults_and_keep_the_seeds_own_steps() {
        let with = |mixes| {
            let mut schedule = Schedule::draw(5);
            schedule.add_fault_mixes(mixes);
            schedule
        };
        assert_eq!(with(0), Schedule::draw(5));
        let (plain, denser) = (with(0).steps, with(2).steps);
        assert!(denser.len() > plain.len() && denser.is_sorted_by_key(|step| step.at_ms));
        assert!(plain.iter().all(|step| denser.contains(step)));
    }

    #[test]
    fn some_runs_exercise_every_network_action() {
        let mut features = std::collections::BTreeSet::new();
        let mut with = 0;
        for seed in 1..100 {
            let steps = Schedule::draw(seed).steps;
            let acts = steps.iter().filter_map(|step| match &step.action {
                StepAction::Operator { act, .. } => Some(act),
                StepAction::Fault(_) => None,
            });
            let mut any = false;
            for act in acts {
                match act {
                    OperatorAction::CreateNetwork { subnet, .. } => {
                        any = true;
                        features.insert(if subnet.is_some() { "a range" } else { "no range" });
                    }
                    OperatorAction::RemoveNetwork { .. } => drop(features.insert("removed")),
                    OperatorAction::Attach { .. } => drop(features.insert("attached later")),
                    OperatorAction::Create { draft, .. } if !draft.networks.is_empty() => {
                        features.insert("attached");
                    }
                    OperatorAction::Create { draft, .. } if draft.port.is_some() => {
                        features.insert("port");
                    }
                    _ => {}
                }
            }
            with += u32::from(any);
        }
        assert_eq!(features.len(), 6, "{features:?}");
        assert!((15..60).contains(&with), "{with}");
    }
}
