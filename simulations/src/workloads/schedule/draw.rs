//! Optional workloads of random runs: jobs, one-shot tasks, changing labels, secrets and configs, and networks. Each
//! has its own random stream, so the rest of a run is the same with or without it.

use super::{FAULT_FREE_MS, RunStep, Schedule, StepAction, UP_MS};
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::run::faults::{Fault, Kind};
use crate::run::operators::{Features, OperatorAction, ServiceParams};
use crate::world::volumes::VolumeAct;

/// The number of the first job among the services.
const FIRST_JOB: u32 = 100;

/// The numbers of the first one-shot service and the first service with a label constraint.
const FIRST_ONCE: u32 = 200;
const FIRST_LABELLED: u32 = 300;

/// The number of the first service with a replicated volume.
const FIRST_DATABASE: u32 = 400;

/// The numbers of the services of the remaining workloads.
pub(super) const FIRST_DEPLOYED: u32 = 500;
pub(super) const FIRST_SHARING: u32 = 600;
const FIRST_ORDERED: u32 = 700;
const WORKERS: u32 = 800;
const ZONED: u32 = 850;
const FENCED: u32 = 900;
const MIGRATED: u32 = 950;
pub(super) const GROUPS: [u32; 2] = [960, 961];
pub(super) const FIRST_BUNDLED: u32 = 970;

/// The range of published ports. It is small so that services collide. The odd ones are private.
const FIRST_PORT: u16 = 8_000;
const PORTS: u64 = 5;
/// The maximum number of blocks of a small network that one host can need for this workload.
const MAX_BLOCKS_PER_HOST: u32 = 5;

impl Schedule {
    /// Adds an operator's action on a random host.
    pub(super) fn add_action(&mut self, at_ms: u64, act: OperatorAction, rng: &mut SimRng) {
        let on = rng.below(u64::from(self.hosts)) as u32;
        self.steps.push(RunStep { at_ms, action: StepAction::Operator { on, act } });
    }

    /// Adds jobs. Each job is executed once or a few times.
    pub(super) fn draw_jobs(&mut self, max_slots: u64, rng: &mut SimRng) {
        for service in FIRST_JOB..FIRST_JOB + rng.between(1, 3) as u32 {
            let mut at_ms = rng.between(UP_MS + 1_000, self.heal_ms);
            let mut act =
                OperatorAction::Create { service, draft: ServiceParams::draw_job(max_slots, rng) };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.long_tailed(Span::secs(5), Span::secs(120)).as_ms();
                act = match rng.below(8) {
                    0 => OperatorAction::Remove { service },
                    1..=2 => OperatorAction::Scale { service, replicas: rng.between(1, max_slots) },
                    _ => OperatorAction::Update { service, tag: rng.below(1000) },
                };
            }
        }
    }

    /// Adds one-shot services. Their tasks run once, and again after each update.
    pub(super) fn draw_once(&mut self, max_slots: u64, rng: &mut SimRng) {
        for service in FIRST_ONCE..FIRST_ONCE + rng.between(1, 3) as u32 {
            let mut at_ms = rng.between(UP_MS + 1_000, self.heal_ms);
            let mut act =
                OperatorAction::Create { service, draft: ServiceParams::draw_once(max_slots, rng) };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.long_tailed(Span::secs(10), Span::secs(200)).as_ms();
                // Use a new template: a repeated one would rerun completed work.
                act = match rng.below(5) {
                    0 => OperatorAction::Remove { service },
                    _ => OperatorAction::Update { service, tag: at_ms },
                };
            }
        }
    }

    /// Adds services with a label constraint, and toggles that label on nodes.
    pub(super) fn draw_labels(&mut self, max_replicas: u64, rng: &mut SimRng) {
        for service in FIRST_LABELLED..FIRST_LABELLED + rng.between(1, 2) as u32 {
            let at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS);
            let draft =
                ServiceParams { on_lab: true, ..ServiceParams::web(rng.between(1, max_replicas)) };
            self.add_action(at_ms, OperatorAction::Create { service, draft }, rng);
        }
        let mut at_ms = UP_MS + 1_000;
        while at_ms < self.heal_ms {
            let [on, host] = [0; 2].map(|_| rng.below(u64::from(self.hosts)) as u32);
            let act = OperatorAction::Label { host, on: rng.per_mille(500) };
            self.steps.push(RunStep { at_ms, action: StepAction::Operator { on, act } });
            at_ms += rng.long_tailed(Span::secs(3), Span::secs(90)).as_ms();
        }
    }

    /// Adds databases with replicated volumes, and drains their hosts.
    pub(super) fn draw_databases(&mut self, rng: &mut SimRng) {
        for service in FIRST_DATABASE..FIRST_DATABASE + rng.between(1, 2) as u32 {
            let mut at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS);
            let with_log = rng.per_mille(280);
            let waits = rng.per_mille(150);
            let mut labels = SimRng::substream(self.seed, Stream::Volumes, service);
            let (sized, rare_rounds) = (labels.per_mille(400), labels.per_mille(150));
            let draft = ServiceParams {
                with_log,
                waits,
                sized,
                rare_rounds,
                ..ServiceParams::draw_database(rng)
            };
            let mut act = OperatorAction::Create { service, draft };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.long_tailed(Span::secs(10), Span::secs(400)).as_ms();
                act = match rng.below(20) {
                    0 => OperatorAction::Remove { service },
                    1..=4 => OperatorAction::Scale { service, replicas: rng.between(0, 2) },
                    _ => OperatorAction::Update { service, tag: at_ms },
                };
            }
        }
        let mut at_ms = UP_MS + FAULT_FREE_MS + rng.below(120_000);
        while at_ms < self.heal_ms {
            let host = rng.below(u64::from(self.hosts)) as u32;
            self.add_action(at_ms, OperatorAction::Drain { host }, rng);
            at_ms += rng.span(Span::secs(5), Span::secs(60)).as_ms();
            self.add_action(at_ms, OperatorAction::Activate { host }, rng);
            at_ms += rng.long_tailed(Span::secs(5), Span::secs(120)).as_ms();
        }
    }

    pub(super) fn draw_migrations(&mut self, rng: &mut SimRng) {
        self.deployments = true;
        let draft = ServiceParams {
            features: Some(Features::VolumeMigration),
            copies: 1,
            ..ServiceParams::web(1)
        };
        let mut act = OperatorAction::Create { service: MIGRATED, draft };
        let mut at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS);
        while at_ms < self.heal_ms {
            self.add_action(at_ms, act, rng);
            at_ms += rng.span(Span::secs(10), Span::secs(90)).as_ms();
            act = OperatorAction::Update { service: MIGRATED, tag: at_ms };
        }
    }

    /// Operators prune, edit, import and take the first database's volume, and may rename its service.
    pub(super) fn draw_tampering(&mut self, rng: &mut SimRng) {
        let mut acts = Vec::new();
        let mut at_ms = UP_MS + FAULT_FREE_MS;
        while at_ms < self.heal_ms {
            let does = VolumeAct::ALL[rng.index(VolumeAct::ALL.len())];
            acts.push((at_ms, OperatorAction::Volume { service: FIRST_DATABASE, does }));
            at_ms += rng.long_tailed(Span::secs(2), Span::secs(40)).as_ms();
        }
        let created = self.steps.iter().find_map(|step| match &step.action {
            StepAction::Operator {
                act: OperatorAction::Create { service: FIRST_DATABASE, draft },
                ..
            } => Some(draft.clone()),
            _ => None,
        });
        let Some(draft) = created else { return };
        if rng.per_mille(300) {
            let at_ms = rng.between(UP_MS + FAULT_FREE_MS, self.heal_ms);
            let draft = ServiceParams { renames: Some(FIRST_DATABASE), ..draft };
            acts.push((
                at_ms,
                OperatorAction::Rename { service: FIRST_DATABASE, to: FIRST_DATABASE + 10, draft },
            ));
        }
        for (at_ms, act) in acts {
            self.add_action(at_ms, act, rng);
        }
    }

    /// Adds secrets and configs, and gives each service about half of them as files.
    pub(super) fn draw_assets(&mut self, rng: &mut SimRng) {
        let mut assets: Vec<(u32, u64)> = Vec::new();
        for asset in 1..=rng.between(2, 4) as u32 {
            // Some are created before most services, others later.
            let latest_ms = if asset <= 2 { UP_MS + FAULT_FREE_MS / 2 } else { self.heal_ms };
            let mut at_ms = rng.between(UP_MS + 500, latest_ms);
            assets.push((asset, at_ms));
            let secret = rng.per_mille(400);
            let mut act = OperatorAction::CreateAsset { asset, secret, content: 0 };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.long_tailed(Span::secs(3), Span::secs(90)).as_ms();
                act = match rng.below(12) {
                    0 => OperatorAction::RemoveAsset { asset },
                    _ => OperatorAction::ReplaceConfig { asset, content: rng.below(1_000) },
                };
            }
        }
        for step in &mut self.steps {
            let StepAction::Operator { act: OperatorAction::Create { draft, .. }, .. } =
                &mut step.action
            else {
                continue;
            };
            let existing = assets.iter().filter(|(_, at_ms)| *at_ms < step.at_ms);
            draft.files =
                existing.filter(|_| rng.per_mille(500)).map(|(asset, _)| *asset).collect();
        }
    }

    /// Adds networks. Most services attach to some of them, and some publish a port.
    pub(super) fn draw_networks(&mut self, rng: &mut SimRng) {
        let mut networks: Vec<(u32, u64)> = Vec::new();
        for network in 1..=rng.between(1, 3) as u32 {
            let latest_ms = if network == 1 { UP_MS + FAULT_FREE_MS / 2 } else { self.heal_ms };
            let mut at_ms = rng.between(UP_MS + 500, latest_ms);
            networks.push((network, at_ms));
            // Networks created on opposite sides of a partition may request the same subnet.
            let subnet = rng.per_mille(600).then(|| {
                let third = rng.below(2) * 8;
                format!("10.77.{third}.0/{}", self.prefix())
            });
            let mut act = OperatorAction::CreateNetwork { network, subnet: subnet.clone() };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.long_tailed(Span::secs(5), Span::secs(200)).as_ms();
                // Creating it again is rejected as a duplicate, except across a partition.
                act = if rng.per_mille(400) {
                    OperatorAction::RemoveNetwork { network }
                } else {
                    OperatorAction::CreateNetwork { network, subnet: subnet.clone() }
                };
            }
        }
        self.draw_attachments(&networks, rng);
    }

    fn draw_attachments(&mut self, networks: &[(u32, u64)], rng: &mut SimRng) {
        let mut steps = Vec::new();
        let (hosts, heal_ms) = (self.hosts, self.heal_ms);
        for step in &mut self.steps {
            let StepAction::Operator { act: OperatorAction::Create { draft, service }, .. } =
                &mut step.action
            else {
                continue;
            };
            let some_at = |at_ms: u64, rng: &mut SimRng| -> Vec<u32> {
                let existing = networks.iter().filter(|(_, from_ms)| *from_ms < at_ms);
                existing.filter(|_| rng.per_mille(600)).map(|(network, _)| *network).collect()
            };
            let port =
                |rng: &mut SimRng| rng.per_mille(300).then(|| FIRST_PORT + rng.below(PORTS) as u16);
            draft.networks = some_at(step.at_ms, rng);
            if draft.job.is_some() || draft.once.is_some() {
                continue;
            }
            draft.port = port(rng);
            if rng.per_mille(300) {
                let at_ms = step.at_ms + rng.long_tailed(Span::secs(5), Span::secs(120)).as_ms();
                let (service, on) = (*service, rng.below(u64::from(hosts)) as u32);
                let act = OperatorAction::Attach {
                    service,
                    networks: some_at(at_ms, rng),
                    port: port(rng),
                };
                if at_ms < heal_ms {
                    steps.push(RunStep { at_ms, action: StepAction::Operator { on, act } });
                }
            }
        }
        self.steps.extend(steps);
    }

    /// Adds a published service that prefers the client's zone, and gives the label to half of the plain services. Some
    /// zones have no replica, and some runs have no zones.
    pub(super) fn draw_zone_preference(&mut self, rng: &mut SimRng) {
        if rng.per_mille(800) {
            self.zones = 3;
        }
        for step in &mut self.steps {
            if let StepAction::Operator { act: OperatorAction::Create { service, draft }, .. } =
                &mut step.action
                && *service < FIRST_JOB
            {
                draft.prefers_zone = rng.per_mille(500);
            }
        }
        let draft = ServiceParams {
            prefers_zone: true,
            port: Some(FIRST_PORT + PORTS as u16),
            ..ServiceParams::web(rng.between(2, u64::from(self.hosts) + 1))
        };
        self.add_action(UP_MS + 1_000, OperatorAction::Create { service: ZONED, draft }, rng);
    }

    /// Adds a database, a job and a service that start in this order but are created in any, and a scheduled job.
    pub(super) fn draw_start_conditions(&mut self, rng: &mut SimRng) {
        // The ticks end before healing, so that the cluster can go quiet.
        let last_tick = Some((self.heal_ms / 60_000).clamp(1, 59) as u8);
        let drafts = [
            ServiceParams { health_check: true, ..ServiceParams::web(1) },
            ServiceParams {
                after: Some(FIRST_ORDERED),
                job: Some(1),
                image: "sim/job".to_owned(),
                ..ServiceParams::web(2)
            },
            ServiceParams {
                after: Some(FIRST_ORDERED + 1),
                ..ServiceParams::web(rng.between(1, 4))
            },
            ServiceParams { last_tick, ..ServiceParams::draw_job(3, rng) },
        ];
        for (service, draft) in (FIRST_ORDERED..).zip(drafts) {
            let mut at_ms = rng.between(UP_MS + 1_000, 2 * (UP_MS + FAULT_FREE_MS));
            let mut act = OperatorAction::Create { service, draft };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.span(Span::secs(20), Span::secs(240)).as_ms();
                act = match rng.below(3) {
                    0 => OperatorAction::Scale { service, replicas: rng.between(1, 3) },
                    _ => OperatorAction::Update { service, tag: at_ms },
                };
            }
        }
    }

    pub(super) fn draw_workers(&mut self, rng: &mut SimRng) {
        let (service, mut at_ms) = (WORKERS, UP_MS + 1_000);
        let draft = ServiceParams { workers: true, ..ServiceParams::web(rng.between(2, 6)) };
        let mut act = OperatorAction::Create { service, draft };
        while at_ms < self.heal_ms {
            self.add_action(at_ms, act, rng);
            at_ms += rng.span(Span::secs(30), Span::secs(240)).as_ms();
            act = match rng.below(2) {
                0 => OperatorAction::Scale { service, replicas: rng.between(1, 6) },
                _ => OperatorAction::Update { service, tag: at_ms },
            };
        }
    }

    /// The spare hosts join the smaller side of a partition and outnumber the other, while a fenced service runs.
    pub(super) fn draw_join_in_partition(&mut self, rng: &mut SimRng) {
        self.add_fenced_service(FENCED);
        // The first host is a seed, and stays on the side of the spares.
        let larger_side = ((self.hosts - 1) / 2..self.hosts).collect();
        let (at_ms, lasts_ms) = (UP_MS + FAULT_FREE_MS, rng.between(100_000, 140_000));
        let faults = [
            (at_ms, Fault { kind: Kind::Halves, hosts: larger_side, lasts_ms, amount: 0 }),
            (
                at_ms + 10_000,
                Fault { kind: Kind::JoinStorm, hosts: vec![], lasts_ms: 0, amount: 0 },
            ),
        ];
        self.steps.extend(
            faults.map(|(at_ms, fault)| RunStep { at_ms, action: StepAction::Fault(fault) }),
        );
        self.heal_ms = self.heal_ms.max(at_ms + lasts_ms);
    }

    /// The first and the last hosts are each a minority, and each make a majority with the hosts in the middle.
    pub(super) fn draw_shifting_majority(&mut self, rng: &mut SimRng) {
        self.add_fenced_service(FENCED + 1);
        let (all, size) = (self.hosts, (self.hosts - 1) / 2);
        let (first, middle, last) = (0..size, size..all - size, all - size..all);
        let fault = |kind, hosts, lasts_ms| Fault { kind, hosts, lasts_ms, amount: 0 };
        let (mut at_ms, mut faults) = (UP_MS + FAULT_FREE_MS, Vec::new());
        let (restarted, downtime_ms) = if rng.per_mille(300) {
            (size..all, 1_000)
        } else {
            // The first hosts take over from the last, and then lose the middle ones to them.
            let lasts_ms = rng.between(52_000, 60_000);
            faults.push((at_ms, fault(Kind::Minority, last.collect(), lasts_ms)));
            at_ms += lasts_ms - 5_000;
            // In a restart, the only witnesses forget the new claims.
            (if rng.per_mille(500) { middle } else { 0..0 }, 6_000)
        };
        faults.push((at_ms, fault(Kind::Minority, first.collect(), 55_000)));
        faults
            .extend(restarted.map(|host| (at_ms, fault(Kind::KillShoal, vec![host], downtime_ms))));
        self.steps.extend(
            faults
                .into_iter()
                .map(|(at_ms, fault)| RunStep { at_ms, action: StepAction::Fault(fault) }),
        );
        self.heal_ms = self.heal_ms.max(at_ms + 55_000);
    }

    fn add_fenced_service(&mut self, service: u32) {
        let partition = Some("fenced".to_owned());
        let draft = ServiceParams { partition, ..ServiceParams::web(u64::from(self.hosts)) };
        let act = OperatorAction::Create { service, draft };
        self.steps
            .push(RunStep { at_ms: UP_MS + 1_000, action: StepAction::Operator { on: 0, act } });
    }

    /// Returns the prefix length of the smallest subnet with enough blocks for all hosts, however often each was
    /// isolated.
    fn prefix(&self) -> u32 {
        let blocks = (self.hosts + self.spare) * MAX_BLOCKS_PER_HOST;
        // Blocks have 16 addresses. One block in 64, and at least one, is reserved for virtual IPs.
        (21..=24).rev().find(|prefix| (1 << (28 - prefix)) * 63 / 64 >= blocks).unwrap_or(21)
    }
}
