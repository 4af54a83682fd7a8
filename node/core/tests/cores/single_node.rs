//! A core whose peers and engine are played by the test.

use crate::harness::{core, now, records};
use crate::host::Host;
use membership::id::TaskId;
use membership::message::Message;
use membership::record::Record;
use serde_json::json;
use shoal_core::{Effect, Input, Node, Notice, Settings};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ObservedContainer, RuntimeAction, StartTask,
};

/// A single core. Container listings, disk writes and pings are answered immediately.
pub(crate) struct SingleNode {
    pub(crate) node: Node,
    pub(crate) at: u64,
    pub(crate) starts: Vec<(ActionId, Box<StartTask>)>,
    pub(crate) stops: Vec<(ActionId, TaskId)>,
    pub(crate) warnings: Vec<String>,
    /// The number of requests for missing facts.
    pub(crate) resyncs: usize,
    /// The containers on its host.
    pub(crate) engine: Vec<ObservedContainer>,
    /// Whether the peer answers.
    pub(crate) answered: bool,
}

impl SingleNode {
    pub(crate) fn new(members: usize) -> Self {
        Self::with(records(members, 1), Vec::new(), true)
    }

    pub(crate) fn with(
        records: Vec<Record>,
        engine: Vec<ObservedContainer>,
        answered: bool,
    ) -> Self {
        let (node, effects) = core(0, 1, records, &Settings::lan(), 0);
        let (starts, stops, warnings) = Default::default();
        let mut single =
            Self { node, at: 0, starts, stops, warnings, resyncs: 0, engine, answered };
        single.run_effects(effects);
        single
    }

    pub(crate) fn feed(&mut self, input: Input) {
        let effects = self.node.handle(now(self.at), input);
        self.run_effects(effects);
    }

    pub(crate) fn run_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message: Message::Ping { seq } } if self.answered => {
                    self.feed(Input::Message { from: to, message: Message::Ack { seq } });
                }
                Effect::Send { message: Message::Resync(_), .. } => self.resyncs += 1,
                Effect::Persist { id, .. } => self.feed(Input::Persisted { id, result: Ok(()) }),
                Effect::Runtime { id, action: RuntimeAction::List } => {
                    let result = ActionResult::Listed(self.engine.clone());
                    self.feed(Input::Done { id, result });
                }
                Effect::Runtime { id, action: RuntimeAction::Start(request) } => {
                    self.starts.push((id, request));
                }
                Effect::Runtime { id, action: RuntimeAction::Stop { task, .. } } => {
                    self.stops.push((id, task));
                }
                Effect::Runtime { action: RuntimeAction::Remove { task, .. }, .. } => {
                    self.engine.retain(|found| found.task != task);
                }
                Effect::Notice(Notice::Warning(problem)) => self.warnings.push(problem.summary),
                _ => {}
            }
        }
    }

    /// Advances time, ticking the core only at the deadlines that it requests.
    pub(crate) fn advance(&mut self, ms: u64) {
        let end = self.at + ms;
        while self.node.next_wake().0 <= end {
            self.at = self.node.next_wake().0.max(self.at + 1);
            self.feed(Input::Tick);
        }
        self.at = end;
    }
}

#[test]
fn services_are_found_by_prefixes_of_their_id_and_name() {
    let host =
        Host::new(&json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } }));
    let id = host.view().id.to_string();
    let split = |list: &str| Vec::from_iter(list.split_terminator(',').map(str::to_owned));
    for (ids, names, expected) in [
        ("", "", 1),
        (",", ",", 1),
        ("", "a,w,web", 1),
        ("", "wa,web1", 0),
        (id.as_str(), "", 1),
        (&id[..24], "we", 1),
        (&id[..24], "db", 0),
        ("1,z,ä,0000000000000000000000000", "web", 0),
    ] {
        let found = host.node.services_with_prefixes(&split(ids), &split(names));
        assert_eq!(found.len(), expected, "{ids} {names}");
    }
}
