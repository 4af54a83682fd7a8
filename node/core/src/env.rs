//! The environment in which a node's components run: identity, settings, the cluster view and the outbox.
//!
//! It holds no component. A function that needs one takes it as a separate argument, so a signature shows which state
//! the function can read or change. A function that only reads the view takes `&View` instead.

use membership::id::{CellId, ClusterId, NodeId};
use membership::message::Message;
use membership::time::{Instant, Now, Wall};
use rand_chacha::ChaCha8Rng;
use shoal_model::io::event::Event;
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::io::{CommandId, Effect, Notice};
use shoal_model::settings::Settings;

use crate::agenda::Agenda;
use crate::view::View;

#[derive(Debug)]
pub(crate) struct Env {
    pub me: NodeId,
    pub cluster_id: ClusterId,
    pub cell: CellId,
    pub settings: Settings,
    pub started: Now,
    /// When the latest input was handled.
    pub handled: Instant,
    /// This host's clock at that time.
    pub handled_wall: Wall,
    /// Unique to each process, unlike the node id, which a cloned host shares.
    pub run_id: u64,
    pub rng: ChaCha8Rng,
    /// This node's view of the cluster.
    pub view: Box<View>,
    /// The services to reconcile, now or later.
    pub agenda: Agenda,
    /// The outbox: the effects of the current inputs, in order.
    pub out: Vec<Effect>,
}

impl Env {
    /// Sends a message, without the parts that must not reach or leave a restricted host, which is trusted only with
    /// the services of its own pool.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        let message = self.view.filter_sent(to, message);
        self.out.extend(message.map(|message| Effect::Send { to, message }));
    }

    /// Adds an event to the history, with the namespace of its subject unless that is a host.
    pub(crate) fn record(&mut self, mut event: Event, command: Option<CommandId>) {
        if event.service.is_some() || event.node.is_none() {
            let owner = self.view.access().namespaces.owner(&event.subject);
            event.namespace = owner.map(|namespace| namespace.name.clone());
        }
        self.out.push(Effect::Event { event: Box::new(event), command });
    }

    pub(crate) fn warn(&mut self, text: String) {
        self.out.push(Effect::Notice(Notice::Warning(Problem::of_cluster(
            ProblemKind::HostWarning,
            text,
        ))));
    }
}
