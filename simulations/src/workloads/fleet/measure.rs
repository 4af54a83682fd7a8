//! Measures propagation delays in the regular simulation by wrapping every node's core and comparing when each fact is
//! received with when it was published.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use membership::fact::{FactKey, SignedFact};
use membership::id::NodeId;
use membership::message::Message;
use membership::time::{Now, Wall};
use shoal_core::Node;
use shoal_model::io::{Effect, Input};

use crate::kernel::time::Span;
use crate::models::node_core::{Core, CoreFactory};
use crate::models::node_factory;
use crate::workloads::outage::{self, OutageSpec};
use crate::world::Fidelity;

/// The unique identity of a fact: owner, incarnation and sequence number.
type FactId = (NodeId, u64, u64);

#[derive(Debug, Default)]
struct DelayLog {
    published: BTreeMap<FactId, Wall>,
    received: BTreeSet<(NodeId, FactId)>,
    delays: Vec<Span>,
}

/// A core wrapper that logs published and received facts.
#[derive(Debug)]
struct InstrumentedCore {
    me: NodeId,
    core: Box<dyn Core>,
    log: Rc<RefCell<DelayLog>>,
}

fn fact_id(fact: &SignedFact) -> Option<FactId> {
    let claims = matches!(fact.key, FactKey::Claims { .. });
    claims.then_some((fact.owner, fact.incarnation.0, fact.seq))
}

impl DelayLog {
    fn on_fact(&mut self, me: NodeId, fact: &SignedFact, wall: Wall) {
        let Some(fact_id) = fact_id(fact) else { return };
        if fact.owner == me {
            return;
        }
        if let Some(published) = self.published.get(&fact_id).copied()
            && self.received.insert((me, fact_id))
        {
            self.delays.push(Span::ms(wall.0.saturating_sub(published.0)));
        }
    }
}

impl Core for InstrumentedCore {
    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        let mut log = self.log.borrow_mut();
        match &input {
            Input::Fact(fact) => log.on_fact(self.me, fact, now.wall),
            Input::Message { message: Message::Facts(facts), .. } => {
                facts.iter().for_each(|fact| log.on_fact(self.me, fact, now.wall));
            }
            _ => {}
        }
        let effects = self.core.handle(now, input);
        for effect in &effects {
            if let Effect::Publish(fact) = effect
                && let Some(fact_id) = fact_id(fact)
            {
                log.published.insert(fact_id, now.wall);
            }
        }
        effects
    }

    fn node(&self) -> &Node {
        self.core.node()
    }
}

/// Returns the sorted delays from the publication of each claim to its first receipt at each node, with millisecond
/// resolution, in a run without host failures.
pub fn delays(seed: u64, hosts: usize, replicas: u64, gossip: Fidelity) -> Vec<Span> {
    let log = Rc::new(RefCell::new(DelayLog::default()));
    let shared_log = Rc::clone(&log);
    let real = node_factory::real(node_factory::settings());
    let factory: CoreFactory = Box::new(move |args| {
        let me = args.id;
        let (core, effects) = real(args);
        let log = Rc::clone(&shared_log);
        (Box::new(InstrumentedCore { me, core, log }) as Box<dyn Core>, effects)
    });
    let spec = OutageSpec {
        seed,
        hosts,
        replicas,
        kill_per_mille: 0,
        back_after: None,
        gossip,
        verbose: false,
    };
    outage::run(&spec, factory);
    let mut delays = std::mem::take(&mut log.borrow_mut().delays);
    delays.sort_unstable();
    delays
}
