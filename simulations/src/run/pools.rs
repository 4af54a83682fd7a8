//! A cluster with restricted hosts: three members, two hosts in one pool and one in another. Faults, updates and forged
//! messages alternate at random. The members stay under the general checks; the checks here cover the pools.

use std::collections::BTreeSet;

use membership::clock::Stamp;
use membership::fact::{FactKey, SignedFact};
use membership::id::{AssetId, CellId, Incarnation, ServiceId};
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use membership::sync::SyncMessage;
use serde_json::{Value, json};
use shoal_core::Input;
use shoal_model::io::command::{Command, Reply};
use shoal_model::spec::files::{AssetKind, RedactedBytes};
use shoal_model::spec::pool::POOL_LABEL;

use super::operators::{assets, service};
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::metrics::Outcome;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::world::CommandNo;
use crate::world::observation::Observation;

/// The pool of each host.
const HOSTS: [Option<&str>; 6] = [None, None, None, Some("edge"), Some("edge"), Some("lab")];
const MEMBERS: u64 = 3;
const ROUNDS: usize = 8;
const JOB_SLOTS: u64 = 4;
/// Long enough for a verdict, a failover and a restart.
const SETTLE_TIME: Span = Span::secs(120);

/// A replicated service with its current secret.
struct Workload {
    pool: Option<&'static str>,
    id: ServiceId,
    replicas: u64,
    secret: AssetId,
}

struct PoolRun {
    run: Run,
    rng: SimRng,
    workloads: Vec<Workload>,
    /// Every secret so far, with the pool that may have it.
    secrets: Vec<(AssetId, Option<&'static str>)>,
}

/// Runs the cluster with the faults that `seed` selects.
pub fn run_with_pools(seed: u64, verbose: bool, factory: CoreFactory) -> Outcome {
    let mut spec = RunSpec { verbose, ..RunSpec::plain(seed, HOSTS.len()) };
    for (ix, pool) in HOSTS.iter().enumerate() {
        let Some(pool) = pool else { continue };
        spec.hosts[ix].labels.insert(POOL_LABEL.to_owned(), (*pool).to_owned());
        spec.absent.insert(HostIx(ix as u32));
    }
    let (run, rng) = (Run::new(&spec, factory), SimRng::new(seed.rotate_left(2), Stream::Workload));
    let mut pools = PoolRun { run, rng, workloads: Vec::new(), secrets: Vec::new() };
    if pools.play().is_none() {
        pools.report(Invariant::PoolTasks, "a member refused a valid command".to_owned());
    }
    pools.run.finish()
}

fn file_of(secret: AssetId) -> Value {
    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 });
    json!([{ "SecretID": secret.to_string(), "SecretName": "key", "File": file }])
}

impl PoolRun {
    fn play(&mut self) -> Option<()> {
        self.run.pass(Span::secs(15));
        for (ix, pool) in HOSTS.iter().enumerate() {
            let (Some(pool), host) = (pool, &self.run.world.hosts[ix]) else { continue };
            let (id, name, addr, ix) = (host.id, host.spec.name.clone(), host.addr, host.ix);
            let admit = Command::AdmitRestricted { id, name, addr, pool: (*pool).to_owned() };
            self.command(HostIx(0), admit)?;
            self.run.world.power_on(ix);
        }
        for pool in [None, Some("edge"), Some("lab")] {
            let (secret, replicas) = (self.create_secret(pool)?, self.rng.between(2, 5));
            let mut spec = service(pool.unwrap_or("web"), "sim/web", replicas);
            spec["TaskTemplate"]["ContainerSpec"]["Secrets"] = file_of(secret);
            let id = self.create(spec, pool)?;
            self.workloads.push(Workload { pool, id, replicas, secret });
        }
        self.require_settled();
        let mut job = service("job", "sim/job", 0);
        job["Mode"] =
            json!({ "ReplicatedJob": { "TotalCompletions": JOB_SLOTS, "MaxConcurrent": 2 } });
        let job = self.create(job, Some("edge"))?;
        for _ in 0..ROUNDS {
            let host = HostIx(self.rng.index(HOSTS.len()) as u32);
            match self.rng.below(6) {
                0 => self.crash(host),
                1 => self.isolate(host)?,
                2 | 3 => self.replace_secret()?,
                4 => {
                    let secret = RedactedBytes::new(self.rng.id().to_be_bytes());
                    self.command(HostIx(0), Command::ChangeToken { secret })?;
                }
                _ => self.run.world.kill_process(host, Some(Span::secs(2))),
            }
            self.run.note(Observation::Disturbed);
            self.forge();
            self.require_settled();
        }
        self.run.run_until(SETTLE_TIME, |run| completed(run, job) == JOB_SLOTS);
        if completed(&self.run, job) != JOB_SLOTS {
            self.report(Invariant::PoolTasks, "the job of a pool does not complete".to_owned());
        }
        Some(())
    }

    fn member(&mut self) -> HostIx {
        HostIx(self.rng.below(MEMBERS) as u32)
    }

    fn reply(&mut self, number: CommandNo) -> Option<Reply> {
        self.run.run_until(SETTLE_TIME, |run| run.replies.contains_key(&number));
        // Let every member learn of it, because the next command may go to any of them.
        self.run.pass(Span::secs(5));
        self.run.replies.remove(&number)?.ok()
    }

    fn command(&mut self, on: HostIx, command: Command) -> Option<Reply> {
        let number = self.run.operators.command(&mut self.run.world, on, command);
        self.reply(number)
    }

    fn create(&mut self, mut spec: Value, pool: Option<&str>) -> Option<ServiceId> {
        spec["Labels"] = json!({ POOL_LABEL: pool.unwrap_or_default() });
        let on = self.member();
        match self.command(on, Command::CreateService { spec, auth: None })? {
            Reply::Created { id, .. } => Some(id),
            _ => None,
        }
    }

    fn create_secret(&mut self, pool: Option<&'static str>) -> Option<AssetId> {
        let (spec, on) = (json!({ "Name": format!("key{}", self.secrets.len()) }), self.member());
        let content = RedactedBytes::new(self.rng.id().to_be_bytes());
        let digest = assets::digest(&content);
        let create = Command::CreateAsset { kind: AssetKind::Secret, spec, content };
        let Reply::AssetCreated { id } = self.command(on, create)? else { return None };
        self.run.note(Observation::ContentSupplied { asset: id, content: digest });
        self.secrets.push((id, pool));
        Some(id)
    }

    fn replace_secret(&mut self) -> Option<()> {
        let (index, on) = (self.rng.index(self.workloads.len()), self.member());
        let secret = self.create_secret(self.workloads[index].pool)?;
        self.workloads[index].secret = secret;
        let change =
            |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Secrets"] = file_of(secret);
        let number =
            self.run.operators.update(&mut self.run.world, on, self.workloads[index].id, change)?;
        self.reply(number).map(drop)
    }

    /// The services must fail over wherever their pool has another host.
    fn crash(&mut self, host: HostIx) {
        self.run.crash(host);
        self.require_settled();
        self.run.world.power_on(host);
    }

    /// Scales a pool's service while the host cannot hear of it.
    fn isolate(&mut self, host: HostIx) -> Option<()> {
        let partition = self.run.isolate(&[host]);
        let (on, replicas) = (HostIx(u32::from(host.0 == 0)), self.rng.between(1, 6));
        self.workloads[1].replicas = replicas;
        let number =
            self.run.operators.scale(&mut self.run.world, on, self.workloads[1].id, replicas)?;
        self.reply(number)?;
        self.run.pass(self.rng.span(Span::secs(1), Span::secs(60)));
        self.run.world.remove_link_fault(partition);
        Some(())
    }

    /// Lets a restricted host remove the members' service, withdraw a member's claims on it, and request every secret.
    fn forge(&mut self) {
        let (web, to) = (self.workloads[0].id, self.member());
        let (host, victim) = (&self.run.world.hosts[3], self.run.world.hosts[(to.i() + 1) % 3].id);
        let (from, wall) = (host.id, host.now(self.run.world.now).wall);
        let removal = Record {
            cell: CellId(0),
            key: Key { kind: Kind::Service, id: web.0 },
            stamp: Stamp { ms: wall.0, counter: 0 },
            writer: from,
            ancestors: Vec::new(),
            body: None,
        };
        let withdrawal = SignedFact {
            cell: CellId(0),
            owner: victim,
            incarnation: Incarnation(u64::MAX),
            seq: 1,
            key: FactKey::Claims { service: web, part: 0 },
            value: None,
            signature: Vec::new(),
        };
        let secrets = self.secrets.iter().map(|(id, _)| Key { kind: Kind::Secret, id: id.0 });
        let messages = [
            Message::Records { records: vec![removal], confirm: true },
            Message::Facts(vec![withdrawal]),
            Message::Sync(SyncMessage::Want(secrets.collect())),
        ];
        for message in messages {
            self.run.world.feed(to, Input::Message { from, message });
        }
    }

    fn require_settled(&mut self) {
        let began = self.run.world.now;
        loop {
            // Longer than a restart, so that a settled state is not the one from before a fault.
            self.run.pass(Span::secs(10));
            self.check_disks();
            for check in [Invariant::PoolSecrets, Invariant::PoolRecords, Invariant::PoolTasks] {
                self.run.checks.findings.judge(check);
            }
            let Some(problem) =
                self.workloads.iter().find_map(|workload| self.problem_of(workload))
            else {
                return;
            };
            if self.run.world.now.since(began) > SETTLE_TIME {
                return self.report(Invariant::PoolTasks, problem);
            }
        }
    }

    /// Every slot must be ready exactly once, in its pool. The pool's hosts must have dropped its earlier secrets.
    fn problem_of(&self, workload: &Workload) -> Option<String> {
        let (pool, id) = (workload.pool, workload.id);
        let (mut slots, mut has_hosts) = (Vec::new(), false);
        for host in self.run.world.hosts.iter().filter(|host| host.powered) {
            let running = host.engine.running().filter(|container| container.service == id);
            let before = slots.len();
            slots.extend(running.map(|container| container.slot));
            has_hosts |= host.pool() == pool;
            if host.pool() != pool && slots.len() > before {
                return Some(format!("{} runs a task of pool {pool:?}", host.ix));
            }
            let secrets = host.disk.content().records.keys().filter(|key| key.kind == Kind::Secret);
            let secrets: Vec<u128> = secrets.map(|key| key.id).collect();
            if pool.is_some() && host.pool() == pool && secrets != [workload.secret.0] {
                return Some(format!(
                    "{} has {} secrets instead of the current one",
                    host.ix,
                    secrets.len()
                ));
            }
        }
        let distinct = slots.iter().collect::<BTreeSet<_>>().len();
        let is_exact = distinct == slots.len() && distinct as u64 == workload.replicas;
        (has_hosts && !is_exact)
            .then(|| format!("pool {pool:?} runs the slots {slots:?} of {}", workload.replicas))
    }

    fn check_disks(&mut self) {
        let hosts = &self.run.world.hosts;
        let mut findings = Vec::new();
        for host in hosts {
            for record in host.disk.content().records.values() {
                let is_own =
                    |(id, pool): &(AssetId, _)| id.0 == record.key.id && *pool == host.pool();
                let is_foreign = match record.key.kind {
                    Kind::Secret => !self.secrets.iter().any(is_own),
                    kind => matches!(kind, Kind::Entry | Kind::Certificate),
                };
                if host.pool().is_some() && is_foreign {
                    let text = format!("{} stores {:?}", host.ix, record.key);
                    findings.push((Invariant::PoolSecrets, text));
                }
                if hosts.iter().any(|host| host.id == record.writer && host.pool().is_some()) {
                    let text = format!("{} stores a restricted host's {:?}", host.ix, record.key);
                    findings.push((Invariant::PoolRecords, text));
                }
            }
        }
        findings.into_iter().for_each(|(check, text)| self.report(check, text));
    }

    fn report(&mut self, check: Invariant, text: String) {
        self.run.checks.findings.push(self.run.world.now, check, text);
    }
}

fn completed(run: &Run, job: ServiceId) -> u64 {
    let services = run.world.hosts[0].process.iter().flat_map(|process| process.core.services());
    services.filter(|service| service.id == job).map(|service| service.completed).sum()
}
