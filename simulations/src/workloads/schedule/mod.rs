//! A random run as data: its hosts, and a timed list of faults and commands.
//!
//! The list is generated from a seed before the run begins ([`Schedule::draw`]), so it can be saved, shrunk and
//! replayed. Removing a step does not perturb the others, as it would if steps were drawn during the run. Links, disks,
//! engines and cores still draw from the seed at run time, each from its own stream.

mod deployments;
mod draw;
mod file;
mod kubernetes;
mod sharing;
pub mod shrink;

use std::collections::BTreeMap;

use node::spec::routes::PORTS_LABEL;
use serde::{Deserialize, Serialize};

pub use file::FileError;

use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::metrics::Outcome;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::run::faults::{FailureDomains, Fault, KINDS, Kind, Mix};
use crate::run::operators::ActionGenerator;
use crate::run::snapshot::Watcher;
use crate::run::{Run, RunSpec, Step, StepAction};

/// The version that files are written in.
pub const VERSION: u16 = 1;

/// From this seed on, the replicated volumes are those of a StatefulSet, and operators delete their claims.
pub const WITH_CLAIMS: u64 = 1 << 42;

/// All hosts have started by this time.
const UP_MS: u64 = 8_000;
/// How long operators work before faults begin.
const FAULT_FREE_MS: u64 = 20_000;

/// A complete run, except for the random choices made at run time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Whether a second cluster, with restricted hosts, is run from the same seed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pools: bool,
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
    /// When healing begins, relative to the start.
    pub heal_ms: u64,
    #[serde(default)]
    pub steps: Vec<Step>,
}

impl Schedule {
    /// Generates the random run of a seed: a small cluster, operator actions, and a few minutes of faults.
    pub fn draw(seed: u64) -> Self {
        Self::draw_for(seed, None)
    }

    /// Like [`Self::draw`], with an optional duration of the fault phase in seconds.
    pub fn draw_for(seed: u64, fault_secs: Option<u64>) -> Self {
        let mut rng = SimRng::new(seed, Stream::Workload);
        let hosts = [2, 3, 3, 4, 5, 5, 7, 9][rng.index(8)];
        let clocks_off_ms = rng.between(0, 500);
        let zones = if rng.per_mille(300) { 3 } else { 0 };
        let per_rack = if rng.per_mille(300) { 2 } else { 0 };
        let max_replicas = rng.between(2, 12);
        let events_lost = [0, 0, 0, 20][rng.index(4)];
        let start_fails = [0, 0, 50][rng.index(3)];
        let fault_secs = fault_secs.unwrap_or_else(|| rng.between(60, 400));
        let heal_ms = UP_MS + FAULT_FREE_MS + fault_secs * 1000;
        let mut faults = SimRng::new(seed, Stream::Faults);
        let mix = Mix::draw(&mut faults);
        let joins = mix.rates.iter().any(|(kind, _)| *kind == Kind::JoinStorm);
        let spare = if joins { rng.between(1, u64::from(hosts)) as u32 } else { 0 };
        let mut schedule = Self {
            version: VERSION,
            seed,
            hosts,
            spare,
            zones,
            per_rack,
            clocks_off_ms,
            events_lost,
            start_fails,
            local_images: SimRng::new(seed, Stream::Images).per_mille(250),
            expelled: None,
            revoked: None,
            misses_revocation: None,
            pools: false,
            sharing: false,
            kubernetes: false,
            claims: false,
            deployments: false,
            heal_ms,
            steps: Vec::new(),
        };
        if schedule.joins_in_partition() {
            schedule.spare = spare.max(3);
        }
        schedule.draw_faults(&mix, &mut faults);
        // In two runs of seven, hosts are also rebooted and upgraded gracefully.
        if seed % 7 >= 5 {
            let mut rng = SimRng::new(seed, Stream::Maintenance);
            let rate = |kind| (kind, Span::secs(rng.between(60, 240)));
            let rates = [Kind::Shutdown, Kind::RestartShoal].map(rate).to_vec();
            schedule.draw_faults(&Mix { rates }, &mut rng);
        }
        // In two runs of eleven, nodes also stall and run short of CPU.
        if seed % 11 >= 9 {
            let mut rng = SimRng::new(seed, Stream::Overload);
            let rate = |kind| (kind, Span::secs(rng.between(60, 240)));
            let rates = [Kind::Stall, Kind::CpuLimit].map(rate).to_vec();
            schedule.draw_faults(&Mix { rates }, &mut rng);
        }
        schedule.draw_acts(max_replicas);
        schedule.draw_jobs(max_replicas);
        schedule.draw_once(max_replicas);
        schedule.draw_labels(max_replicas);
        if seed >= WITH_CLAIMS {
            schedule.draw_claims();
        } else {
            schedule.draw_databases();
            schedule.draw_tampering();
        }
        schedule.steps.sort_by_key(|step| step.at_ms);
        schedule.draw_assets();
        schedule.draw_networks();
        schedule.draw_operations();
        schedule
    }

    /// Adds the faults of `mixes` more random mixes. Most bugs need several faults at once, so each run finds more.
    pub fn add_fault_mixes(&mut self, mixes: u32) {
        for number in 1..=mixes {
            let mut rng = SimRng::new(self.seed.rotate_left(number), Stream::ExtraFaults);
            self.draw_faults(&Mix::draw(&mut rng), &mut rng);
        }
        self.steps.sort_by_key(|step| step.at_ms);
    }

    fn draw_faults(&mut self, mix: &Mix, rng: &mut SimRng) {
        let domains = FailureDomains::of(self.spec(false).hosts.iter().take(self.hosts as usize));
        for (kind, longest) in &mix.rates {
            let mut at_ms = UP_MS + FAULT_FREE_MS + rng.span(Span::ZERO, *longest).as_ms();
            while at_ms < self.heal_ms {
                let action = StepAction::Fault(Fault::draw(*kind, &domains, rng));
                self.steps.push(Step { at_ms, action });
                at_ms += Mix::pause(*longest, rng).as_ms();
            }
        }
    }

    fn draw_acts(&mut self, max_replicas: u64) {
        let mut rng = SimRng::new(self.seed, Stream::Operators);
        let mut generator = ActionGenerator::new(5, max_replicas, self.hosts);
        let mut at_ms = UP_MS + 1_000;
        while at_ms < self.heal_ms {
            let on = rng.below(u64::from(self.hosts)) as u32;
            if let Some(act) = generator.draw(&mut rng) {
                self.steps.push(Step { at_ms, action: StepAction::Operator { on, act } });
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
            host.labels.extend(self.deployments.then(|| (PORTS_LABEL.to_owned(), "80".to_owned())));
        }
        spec.engine.events_lost = self.events_lost;
        spec.engine.start_fails = self.start_fails;
        spec.engine.registry = !self.local_images;
        spec
    }

    /// Runs the schedule with all checks.
    pub fn run(&self, verbose: bool, factory: CoreFactory) -> Outcome {
        self.run_watched(verbose, factory, None)
    }

    /// Runs the schedule with an optional watcher.
    pub fn run_watched(
        &self,
        verbose: bool,
        factory: CoreFactory,
        watcher: Option<Box<dyn Watcher>>,
    ) -> Outcome {
        let factory = std::rc::Rc::new(factory);
        let shared = || -> CoreFactory {
            let factory = factory.clone();
            Box::new(move |args| factory(args))
        };
        let mut run = Run::new(&self.spec(verbose), shared());
        if let Some(watcher) = watcher {
            run.watch(watcher);
        }
        run.world.trace.record(
            At::ZERO,
            true,
            format_args!("{} hosts, {:?}", self.hosts, self.count_faults()),
        );
        run.schedule_steps(&self.steps);
        run.until(At::ZERO + Span::ms(self.heal_ms));
        run.heal();
        if let Some(host) = self.expelled {
            run.expel(HostIx(host));
        }
        if let Some(host) = self.revoked {
            run.revoke(HostIx(host));
        }
        if let Some(host) = self.misses_revocation {
            run.revoke_user_token(HostIx(host));
        }
        if self.deployments {
            run.require_releases();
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
        run.require_autoscaling();
        run.require_liveness();
        let mut outcome = run.finish();
        if self.pools {
            let second = crate::run::run_with_pools(self.seed, verbose, shared());
            outcome.count += second.count;
            outcome.violations.extend(second.violations);
        }
        outcome
    }

    /// How many faults of each kind are on the list.
    pub fn count_faults(&self) -> BTreeMap<Kind, u64> {
        let mut counts = BTreeMap::new();
        for kind in KINDS {
            let of = |step: &&Step| matches!(&step.action, StepAction::Fault(fault) if fault.kind == kind);
            let count = self.steps.iter().filter(of).count() as u64;
            if count > 0 {
                counts.insert(kind, count);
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
        assert_eq!(counts.len(), KINDS.len(), "{counts:?}");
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
        assert!((20..60).contains(&with), "{with}");
    }
}
