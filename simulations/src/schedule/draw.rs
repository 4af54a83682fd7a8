//! What only some of the random runs have: jobs, one-shot tasks, labels that come and go, secrets and configs, networks. Each is drawn from a stream of its own,
//! so that the rest of a run is the same with and without it.

use super::{CALM_MS, Schedule, Step, UP_MS, What};
use crate::chance::{Chance, Stream};
use crate::operators::{Act, Draft};
use crate::time::Span;
use crate::world::volumes::VolumeAct;

/// The number of the first job among the services.
const FIRST_JOB: u32 = 100;

/// The numbers of the first one-shot service, and of the first that goes by a label.
const FIRST_ONCE: u32 = 200;
const FIRST_LABELLED: u32 = 300;

/// The number of the first service whose data follows it.
const FIRST_DATABASE: u32 = 400;

/// Ports that services are reached at: so few that some want the same.
const FIRST_PORT: u16 = 8_000;
const PORTS: u64 = 5;
/// How many blocks of a small network one host may come to use at most, with all that operators create here.
const BLOCKS_OF_A_HOST: u32 = 5;

/// From this seed on, every fourth run has databases with replicated volumes.
const WITH_DATA: u64 = 1 << 40;
/// From this seed on, every run has them, and operators tamper with their volumes.
const WITH_TAMPERING: u64 = 1 << 41;

impl Schedule {
    /// In every third run there are jobs beside the services, each executed once or a few times.
    pub(super) fn draw_jobs(&mut self, most_slots: u64) {
        if !self.seed.is_multiple_of(3) {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Jobs);
        for service in FIRST_JOB..FIRST_JOB + chance.between(1, 3) as u32 {
            let mut at_ms = chance.between(UP_MS + 1_000, self.heal_ms);
            let mut act = Act::Create { service, draft: Draft::draw_job(most_slots, &mut chance) };
            while at_ms < self.heal_ms {
                let on = chance.below(u64::from(self.hosts)) as u32;
                self.steps.push(Step { at_ms, what: What::Operator { on, act } });
                at_ms += chance.tailed(Span::secs(5), Span::secs(120)).as_ms();
                act = match chance.below(8) {
                    0 => Act::Remove { service },
                    1..=2 => Act::Scale { service, replicas: chance.between(1, most_slots) },
                    _ => Act::Update { service, tag: chance.below(1000) },
                };
            }
        }
    }

    /// In every third run there are services whose tasks do their work once, and again after each update.
    pub(super) fn draw_once(&mut self, most_slots: u64) {
        if self.seed % 3 != 1 {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Once);
        for service in FIRST_ONCE..FIRST_ONCE + chance.between(1, 3) as u32 {
            let mut at_ms = chance.between(UP_MS + 1_000, self.heal_ms);
            let mut act = Act::Create { service, draft: Draft::draw_once(most_slots, &mut chance) };
            while at_ms < self.heal_ms {
                let on = chance.below(u64::from(self.hosts)) as u32;
                self.steps.push(Step { at_ms, what: What::Operator { on, act } });
                at_ms += chance.tailed(Span::secs(10), Span::secs(200)).as_ms();
                // A template that it has not had: the same once more would do what has been done.
                act = match chance.below(5) {
                    0 => Act::Remove { service },
                    _ => Act::Update { service, tag: at_ms },
                };
            }
        }
    }

    /// In every fifth run there are services that go by a label, which nodes get and lose.
    pub(super) fn draw_labels(&mut self, most_replicas: u64) {
        if self.seed % 5 != 3 {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Labels);
        for service in FIRST_LABELLED..FIRST_LABELLED + chance.between(1, 2) as u32 {
            let at_ms = chance.between(UP_MS + 1_000, UP_MS + CALM_MS);
            let draft = Draft { on_lab: true, ..Draft::web(chance.between(1, most_replicas)) };
            let (on, act) =
                (chance.below(u64::from(self.hosts)) as u32, Act::Create { service, draft });
            self.steps.push(Step { at_ms, what: What::Operator { on, act } });
        }
        let mut at_ms = UP_MS + 1_000;
        while at_ms < self.heal_ms {
            let [on, host] = [0; 2].map(|_| chance.below(u64::from(self.hosts)) as u32);
            let act = Act::Label { host, on: chance.per_mille(500) };
            self.steps.push(Step { at_ms, what: What::Operator { on, act } });
            at_ms += chance.tailed(Span::secs(3), Span::secs(90)).as_ms();
        }
    }

    /// In every fourth run of the search for it there are databases whose data follows them, and hosts are drained under them.
    pub(super) fn draw_databases(&mut self) {
        if self.seed < WITH_DATA || self.seed < WITH_TAMPERING && self.seed % 4 != 2 {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Databases);
        let mut step = |at_ms, act, chance: &mut Chance| {
            let on = chance.below(u64::from(self.hosts)) as u32;
            self.steps.push(Step { at_ms, what: What::Operator { on, act } });
        };
        for service in FIRST_DATABASE..FIRST_DATABASE + chance.between(1, 2) as u32 {
            let mut at_ms = chance.between(UP_MS + 1_000, UP_MS + CALM_MS);
            let with_log = self.seed >= WITH_TAMPERING && self.seed % 7 < 2;
            let draft = Draft { with_log, ..Draft::draw_database(&mut chance) };
            let mut act = Act::Create { service, draft };
            while at_ms < self.heal_ms {
                step(at_ms, act, &mut chance);
                at_ms += chance.tailed(Span::secs(10), Span::secs(200)).as_ms();
                act = match chance.below(20) {
                    0 => Act::Remove { service },
                    1..=4 => Act::Scale { service, replicas: chance.between(0, 2) },
                    _ => Act::Update { service, tag: at_ms },
                };
            }
        }
        let mut at_ms = UP_MS + CALM_MS;
        while at_ms < self.heal_ms {
            let host = chance.below(u64::from(self.hosts)) as u32;
            step(at_ms, Act::Drain { host }, &mut chance);
            at_ms += chance.span(Span::secs(5), Span::secs(60)).as_ms();
            step(at_ms, Act::Activate { host }, &mut chance);
            at_ms += chance.tailed(Span::secs(5), Span::secs(120)).as_ms();
        }
    }

    /// Operators prune, edit, import and take the first database's volume, and may rename its service.
    pub(super) fn draw_tampering(&mut self) {
        if self.seed < WITH_TAMPERING {
            return;
        }
        let mut chance = Chance::new(self.seed.rotate_left(1), Stream::Databases);
        let mut acts = Vec::new();
        let mut at_ms = UP_MS + CALM_MS;
        while at_ms < self.heal_ms {
            let does = VolumeAct::ALL[chance.index(VolumeAct::ALL.len())];
            acts.push((at_ms, Act::Volume { service: FIRST_DATABASE, does }));
            at_ms += chance.tailed(Span::secs(2), Span::secs(40)).as_ms();
        }
        let created = self.steps.iter().find_map(|step| match &step.what {
            What::Operator { act: Act::Create { service: FIRST_DATABASE, draft }, .. } => {
                Some(draft.clone())
            }
            _ => None,
        });
        if let Some(draft) = created.filter(|_| chance.per_mille(300)) {
            let at_ms = chance.between(UP_MS + CALM_MS, self.heal_ms);
            let draft = Draft { renames: Some(FIRST_DATABASE), ..draft };
            acts.push((
                at_ms,
                Act::Rename { service: FIRST_DATABASE, to: FIRST_DATABASE + 10, draft },
            ));
        }
        for (at_ms, act) in acts {
            let on = chance.below(u64::from(self.hosts)) as u32;
            self.steps.push(Step { at_ms, what: What::Operator { on, act } });
        }
    }

    /// In every fourth run there are secrets and configs, and half of the services get some as files.
    pub(super) fn draw_assets(&mut self) {
        if self.seed % 4 != 1 {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Assets);
        let mut steps = Vec::new();
        let mut assets: Vec<(u32, u64)> = Vec::new();
        for asset in 1..=chance.between(2, 4) as u32 {
            // Some are there before most services are, others come later.
            let most = if asset <= 2 { UP_MS + CALM_MS / 2 } else { self.heal_ms };
            let mut at_ms = chance.between(UP_MS + 500, most);
            assets.push((asset, at_ms));
            let secret = chance.per_mille(400);
            let mut act = Act::CreateAsset { asset, secret, content: 0 };
            while at_ms < self.heal_ms {
                let on = chance.below(u64::from(self.hosts)) as u32;
                steps.push(Step { at_ms, what: What::Operator { on, act } });
                at_ms += chance.tailed(Span::secs(3), Span::secs(90)).as_ms();
                act = match chance.below(12) {
                    0 => Act::RemoveAsset { asset },
                    _ => Act::ReplaceConfig { asset, content: chance.below(1_000) },
                };
            }
        }
        for step in &mut self.steps {
            let What::Operator { act: Act::Create { draft, .. }, .. } = &mut step.what else {
                continue;
            };
            let there = assets.iter().filter(|(_, at_ms)| *at_ms < step.at_ms);
            draft.files =
                there.filter(|_| chance.per_mille(500)).map(|(asset, _)| *asset).collect();
        }
        self.steps.extend(steps);
        self.steps.sort_by_key(|step| step.at_ms);
    }

    /// In two of five runs there are networks; most services are on some of them, and some publish a port.
    pub(super) fn draw_networks(&mut self) {
        if self.seed % 5 >= 2 {
            return;
        }
        let mut chance = Chance::new(self.seed, Stream::Networks);
        let mut steps = Vec::new();
        let mut networks: Vec<(u32, u64)> = Vec::new();
        for network in 1..=chance.between(1, 3) as u32 {
            let most = if network == 1 { UP_MS + CALM_MS / 2 } else { self.heal_ms };
            let mut at_ms = chance.between(UP_MS + 500, most);
            networks.push((network, at_ms));
            // Two that were created on two sides of a cut may want the same range.
            let subnet = chance.per_mille(600).then(|| {
                let third = chance.below(2) * 8;
                format!("10.77.{third}.0/{}", self.prefix())
            });
            let mut act = Act::CreateNetwork { network, subnet: subnet.clone() };
            while at_ms < self.heal_ms {
                let on = chance.below(u64::from(self.hosts)) as u32;
                steps.push(Step { at_ms, what: What::Operator { on, act } });
                at_ms += chance.tailed(Span::secs(5), Span::secs(200)).as_ms();
                // Created once more where it is thought to be missing: refused, but on two sides of a cut.
                act = if chance.per_mille(400) {
                    Act::RemoveNetwork { network }
                } else {
                    Act::CreateNetwork { network, subnet: subnet.clone() }
                };
            }
        }
        self.draw_attachments(&networks, &mut chance, &mut steps);
        self.steps.extend(steps);
        self.steps.sort_by_key(|step| step.at_ms);
    }

    fn draw_attachments(
        &mut self,
        networks: &[(u32, u64)],
        chance: &mut Chance,
        steps: &mut Vec<Step>,
    ) {
        let (hosts, heal_ms) = (self.hosts, self.heal_ms);
        for step in &mut self.steps {
            let What::Operator { act: Act::Create { draft, service }, .. } = &mut step.what else {
                continue;
            };
            let some_at = |at_ms: u64, chance: &mut Chance| -> Vec<u32> {
                let there = networks.iter().filter(|(_, from_ms)| *from_ms < at_ms);
                there.filter(|_| chance.per_mille(600)).map(|(network, _)| *network).collect()
            };
            let port = |chance: &mut Chance| {
                chance.per_mille(300).then(|| FIRST_PORT + chance.below(PORTS) as u16)
            };
            draft.networks = some_at(step.at_ms, chance);
            if draft.job.is_some() || draft.once.is_some() {
                continue;
            }
            draft.port = port(chance);
            if chance.per_mille(300) {
                let at_ms = step.at_ms + chance.tailed(Span::secs(5), Span::secs(120)).as_ms();
                let (service, on) = (*service, chance.below(u64::from(hosts)) as u32);
                let act =
                    Act::Attach { service, networks: some_at(at_ms, chance), port: port(chance) };
                if at_ms < heal_ms {
                    steps.push(Step { at_ms, what: What::Operator { on, act } });
                }
            }
        }
    }

    /// The size of the smallest range that has blocks for all hosts, however often each of them was alone.
    fn prefix(&self) -> u32 {
        let blocks = (self.hosts + self.spare) * BLOCKS_OF_A_HOST;
        // Blocks of 16 addresses, one in sixty-four and at least one for virtual ones.
        (21..=24).rev().find(|prefix| (1 << (28 - prefix)) * 63 / 64 >= blocks).unwrap_or(21)
    }
}
