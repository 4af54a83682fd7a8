//! One core by itself, with a disk and an engine that do what they are told, at once or when a test says so.

use std::collections::{BTreeMap, BTreeSet};

use crate::bench::{SERVICE, core, found, now, records};
use membership::record::{Key, Kind, Record};
use node::io::answers::ServiceInfo;
use node::io::command::{Command, Reply};
use node::io::runtime::{
    ActionId, ActionResult, ContainerState, Found, RuntimeAction, RuntimeEvent,
};
use node::io::volumes::{News, Part};
use node::io::{CommandId, PersistId};
use node::slot::Slot;
use node::spec::registry_auth::AuthChange;
use node::{Effect, Input, Node, Settings};
use serde_json::{Value, json};

pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) life: u64,
    pub(crate) at: u64,
    pub(crate) disk: BTreeMap<Key, Record>,
    /// What runs, and what has ended and lies there.
    pub(crate) engine: BTreeMap<String, Found>,
    pub(crate) starts: Vec<Slot>,
    pub(crate) replies: Vec<String>,
    /// What the disk was told while it is slow; none: it takes everything at once.
    pub(crate) slow_disk: Option<Vec<PersistId>>,
    /// The starts and stops that the engine was told while it is slow; none: it carries out everything at once.
    pub(crate) slow_engine: Option<Vec<(ActionId, RuntimeAction)>>,
    /// Why the data of volumes is not there; none: it is, at once.
    pub(crate) no_data: Option<String>,
}

impl Host {
    pub(crate) fn new(spec: &Value) -> Self {
        Self::on_seat(0, spec)
    }

    pub(crate) fn on_seat(seat: usize, spec: &Value) -> Self {
        let mut disk: BTreeMap<Key, Record> =
            records(1, 1).into_iter().map(|record| (record.key, record)).collect();
        let service =
            disk.get_mut(&Key { kind: Kind::Service, id: SERVICE.0 }).expect("it is on the disk");
        let body = json!({
            "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec,
            "job": { "iteration": 0, "executed_ms": 1 },
        });
        service.body = Some(serde_json::to_vec(&body).expect("it is JSON"));
        Self::boot(seat, disk, BTreeMap::new(), 0, 1)
    }

    pub(crate) fn boot(
        seat: usize,
        disk: BTreeMap<Key, Record>,
        engine: BTreeMap<String, Found>,
        at: u64,
        life: u64,
    ) -> Self {
        let (node, effects) =
            core(seat, life, disk.values().cloned().collect(), &Settings::lan(), at);
        let (starts, replies) = (Vec::new(), Vec::new());
        let mut host = Self {
            node,
            life,
            at,
            disk,
            engine,
            starts,
            replies,
            slow_disk: None,
            slow_engine: None,
            no_data: None,
        };
        host.carry_out(effects);
        host.pass(30_000);
        host
    }

    /// Its process ends and another one takes over what lies there.
    pub(crate) fn again(self) -> Self {
        Self::boot(0, self.disk, self.engine, self.at + 1_000, self.life + 1)
    }

    pub(crate) fn put(&mut self, input: Input) {
        let effects = self.node.handle(now(self.at), input);
        self.carry_out(effects);
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.at += 50;
            self.put(Input::Tick);
        }
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist { id, records } => {
                    self.disk.extend(records.into_iter().map(|record| (record.key, record)));
                    match &mut self.slow_disk {
                        Some(told) => told.push(id),
                        None => self.put(Input::Persisted { id, result: Ok(()) }),
                    }
                }
                Effect::Reply { result: Err(error), .. } => self.replies.push(error.message),
                Effect::Reply { result: Ok(Reply::Done { .. }), .. } => {
                    self.replies.push("done".to_owned());
                }
                Effect::Volumes(duties) => {
                    for (volume, duty) in duties.iter() {
                        let Part::Begins(begins) = &duty.part else { continue };
                        let (volume, epoch) = (volume.clone(), begins.epoch);
                        let command = Command::Volume(match self.no_data.clone() {
                            Some(why) => News::Waits { volume, epoch, why },
                            None => News::Ready {
                                volumes: duty.names(),
                                epoch,
                                task: begins.task,
                                after: duty.epoch,
                                origin: node::io::volumes::Origin::default(),
                            },
                        });
                        self.put(Input::Command { id: CommandId(9), command });
                    }
                }
                Effect::Runtime {
                    id,
                    action: action @ (RuntimeAction::Start(_) | RuntimeAction::Stop { .. }),
                } if self.slow_engine.is_some() => {
                    self.slow_engine.iter_mut().for_each(|told| told.push((id, action.clone())));
                }
                Effect::Runtime { id, action } => {
                    let result = match action {
                        RuntimeAction::Start(order) => {
                            self.starts.push(order.slot);
                            let found = found(&order);
                            self.engine.insert(found.container.clone(), found.clone());
                            ActionResult::Started(Box::new(found))
                        }
                        RuntimeAction::Stop { container, .. }
                        | RuntimeAction::Remove { container, .. } => {
                            self.engine.remove(&container);
                            ActionResult::Stopped
                        }
                        RuntimeAction::List => {
                            ActionResult::Listed(self.engine.values().cloned().collect())
                        }
                        RuntimeAction::Networks { .. } => {
                            ActionResult::Networks { found: Vec::new(), failed: Vec::new() }
                        }
                        RuntimeAction::Prepare { .. } => ActionResult::Prepared,
                        RuntimeAction::Refresh { .. } => ActionResult::Refreshed,
                    };
                    self.put(Input::Done { id, result });
                }
                _ => {}
            }
        }
    }

    pub(crate) fn running(&self) -> BTreeSet<Slot> {
        let runs = |f: &&Found| matches!(f.state, ContainerState::Running { .. });
        self.engine.values().filter(runs).map(|found| found.slot).collect()
    }

    /// The task in a slot ends.
    pub(crate) fn ends(&mut self, slot: u32, code: i32) {
        let runs = |f: &&mut Found| {
            f.slot == Slot::Index(slot) && matches!(f.state, ContainerState::Running { .. })
        };
        let found = self.engine.values_mut().find(runs).expect("it runs");
        found.state = ContainerState::Exited { code, out_of_memory: false };
        let event = RuntimeEvent::Container(Box::new(found.clone()));
        self.put(Input::Runtime(event));
        self.pass(2_000);
    }

    pub(crate) fn view(&self) -> ServiceInfo {
        self.node.service(SERVICE).expect("it is known")
    }

    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Value)) {
        let view = self.view();
        let mut spec = (*view.spec).clone();
        change(&mut spec);
        let command = Command::UpdateService {
            id: SERVICE,
            version: view.version,
            spec,
            auth: AuthChange::Keep,
        };
        self.put(Input::Command { id: CommandId(1), command });
        self.pass(2_000);
    }
}
