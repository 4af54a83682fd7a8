//! Derives events from a node's notices about its peers: "h2 failed; db.1 restarted on h3 after 6 s".
//!
//! A host failure or a drain is one event, which is issued again as the host's replicas start elsewhere. That needs lists
//! of tasks, so a driver runs this beside the core.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use shoal_model::durations::format_delay;
use shoal_model::io::answers::{DesiredState, MemberInfo, TaskInfo};
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::io::{HostChange, NodeChange, Notice};
use shoal_model::reason::MemberReason;
use shoal_model::slot::{Slot, TaskState};

use crate::node::Node;
use crate::query::tasks::TaskList;

/// Number of moves that an event names. The others are counted.
const NAMED_MOVES: usize = 4;
/// A replica that has no replacement after this time is no longer tracked.
const TRACKING_TIMEOUT: Millis = Millis::from_secs(3_600);

#[derive(Debug, Default)]
pub struct Incidents {
    /// The last reported state of each member. `Unstable` is transient and never reported.
    states: BTreeMap<NodeId, MemberState>,
    failovers: BTreeMap<NodeId, Failover>,
}

/// The replicas of a host that failed or is draining.
#[derive(Debug)]
struct Failover {
    /// The event about the host, to which the moves are appended.
    cause: Event,
    /// The host's replicas that have no running replacement yet.
    waiting: BTreeSet<(ServiceId, Slot)>,
    /// The start time of each replacement, and its description.
    moves: BTreeSet<(Wall, String)>,
}

impl Incidents {
    /// Returns the new and the revised events.
    pub fn note(&mut self, node: &Node, notice: Notice, now: Wall) -> Vec<Event> {
        let (kind, level, subject, text) = match notice {
            // A host that awaits its approval has not left.
            Notice::Member { id, to, reason, .. }
                if to != MemberState::Unstable && reason != MemberReason::Unapproved =>
            {
                return self.note_member(node, id, to, &reason.to_string(), now);
            }
            Notice::Node { id, change: NodeChange::Removed, .. } => {
                self.states.remove(&id);
                return Vec::new();
            }
            Notice::Host { name, change, reason } => {
                let predicate = match change {
                    HostChange::Provisioned => "is being provisioned",
                    HostChange::Draining => "is being deprovisioned",
                    HostChange::Retained => "is needed again",
                    HostChange::Gone => "may be deleted",
                };
                let text = format!("{name} {predicate}: {reason}");
                (EventKind::ClusterProvisioning, Level::Info, name, text)
            }
            Notice::Conflict { text } => {
                (EventKind::ClusterConflict, Level::Warning, String::new(), text)
            }
            Notice::Warning(problem) => {
                (EventKind::ClusterWarning, Level::Warning, String::new(), problem.to_string())
            }
            _ => return Vec::new(),
        };
        vec![Event { level, ..observation(node, now, kind, &subject, &text) }]
    }

    fn note_member(
        &mut self,
        node: &Node,
        id: NodeId,
        to: MemberState,
        reason: &str,
        now: Wall,
    ) -> Vec<Event> {
        let from = self.states.insert(id, to);
        if from == Some(to) {
            return Vec::new();
        }
        let Some(cause) = member_event(node, id, (from, to), reason, now) else {
            return Vec::new();
        };
        if to == MemberState::Left {
            return vec![cause];
        }
        let mut events = Vec::new();
        // The host's previous event is revised one last time before this change replaces it.
        if let Some(mut earlier) = self.failovers.remove(&id) {
            for service in BTreeSet::from_iter(earlier.services()) {
                earlier.track(node, id, service, &node.tasks_of(service));
            }
            // After a drain, the next event accounts for the remaining replicas.
            if earlier.cause.kind == EventKind::NodeDraining {
                earlier.waiting.clear();
            }
            events.push(earlier.event());
        }
        let tasks = if to == MemberState::Alive { Vec::new() } else { node.tasks_on(id) };
        // The replicas of global services are not replaced.
        let movable =
            |task: &&TaskInfo| !task.state().is_terminal() && matches!(task.slot(), Slot::Index(_));
        let waiting =
            tasks.iter().filter(movable).map(|task| (task.service, task.slot())).collect();
        let failover = Failover { cause, waiting, moves: BTreeSet::new() };
        events.push(failover.event());
        self.failovers.insert(id, failover);
        events
    }

    /// The services with replicas that await a replacement.
    pub fn awaited_services(&mut self, now: Wall) -> BTreeSet<ServiceId> {
        self.failovers.retain(|_, failover| {
            !failover.waiting.is_empty() && now.since(failover.cause.time) < TRACKING_TIMEOUT
        });
        self.failovers.values().flat_map(Failover::services).collect()
    }

    /// Looks for the replacements of a service's replicas, and returns the revised events.
    pub fn track(&mut self, node: &Node, service: ServiceId) -> Vec<Event> {
        let tasks = node.tasks_of(service);
        let revise = |(host, failover): (&NodeId, &mut Failover)| {
            let before = failover.waiting.len();
            failover.track(node, *host, service, &tasks);
            (failover.waiting.len() < before).then(|| failover.event())
        };
        self.failovers.iter_mut().filter_map(revise).collect()
    }
}

impl Failover {
    fn services(&self) -> impl Iterator<Item = ServiceId> {
        self.waiting.iter().map(|(service, _)| *service)
    }

    fn event(&self) -> Event {
        let Self { cause, waiting, moves } = self;
        let mut parts = vec![cause.text.clone()];
        parts.extend(moves.iter().take(NAMED_MOVES).map(|(_, text)| text.clone()));
        if let Some((last, _)) = moves.iter().skip(NAMED_MOVES).next_back() {
            let (more, delay) = (moves.len() - NAMED_MOVES, format_delay(last.since(cause.time)));
            parts.push(format!("{more} more replaced within {delay}"));
        }
        match waiting.len() {
            0 => {}
            1 => parts.push("1 replica not replaced".to_owned()),
            count => parts.push(format!("{count} replicas not replaced")),
        }
        Event { text: parts.join("; "), ..cause.clone() }
    }

    /// Records the replacements that run among `tasks`, which are all tasks of `service`.
    fn track(&mut self, node: &Node, host: NodeId, service: ServiceId, tasks: &TaskList) {
        let Self { cause, waiting, moves } = self;
        let verb = if cause.kind == EventKind::NodeDraining { "moved to" } else { "restarted on" };
        waiting.retain(|(id, slot)| {
            if *id != service {
                return true;
            }
            let desired = || {
                tasks.distinct.iter().filter(|task| {
                    tasks.covers(task, *slot) && task.desired != DesiredState::Shutdown
                })
            };
            let replacement = desired().find(|task| {
                task.node != Some(host)
                    && matches!(task.state(), TaskState::Running | TaskState::Complete)
            });
            let Some(task) = replacement else {
                // A slot without a desired task was scaled away or removed.
                return desired().next().is_some();
            };
            let to = task.node.map_or("another host".to_owned(), |to| node.env.view.node_name(to));
            let (name, delay) =
                (&task.service_name, format_delay(task.status.since.since(cause.time)));
            moves.insert((task.status.since, format!("{name}.{slot} {verb} {to} after {delay}")));
            false
        });
    }
}

fn observation(node: &Node, now: Wall, kind: EventKind, subject: &str, text: &str) -> Event {
    Event::new(format!("{} {} {text}", node.me(), now.0), now, kind, subject, text)
}

/// Describes a `change` from the last reported state, which is `None` for the first report. Returns `None` if the
/// change is not worth an event.
fn member_event(
    node: &Node,
    id: NodeId,
    change: (Option<MemberState>, MemberState),
    reason: &str,
    now: Wall,
) -> Option<Event> {
    use MemberState::{Alive, Down, Draining, Left, Unstable};
    let member = node.member_view(id, node.env.view.members().get(id)?);
    let (name, me) = (&member.name, node.env.view.node_name(node.me()));
    let (kind, level, text) = match change {
        (None, Alive) if !member.is_me && joined_at(&member)? > node.env.started.wall => {
            (EventKind::NodeJoined, Level::Ok, format!("{name} joined the cluster"))
        }
        (None, Alive) | (_, Unstable) | (None | Some(Down), Left) => return None,
        (_, Alive) => (EventKind::NodeUp, Level::Ok, format!("{name} is back in service")),
        (_, Left) => (EventKind::NodeLeft, Level::Info, format!("{name} left the cluster")),
        (_, Draining) => {
            (EventKind::NodeDraining, Level::Warning, format!("{name} is draining: {reason}"))
        }
        (Some(Draining), Down) => {
            (EventKind::NodeDown, Level::Warning, format!("{name} went offline after draining"))
        }
        (_, Down) if member.profile.is_none() => (
            EventKind::NodeDown,
            Level::Warning,
            format!("{name} has not responded since shoal started on {me}"),
        ),
        (_, Down) if has_majority(&node.members()) => {
            (EventKind::NodeDown, Level::Error, format!("{name} failed"))
        }
        // Without a majority, this node may be the one that is cut off.
        (_, Down) => (EventKind::NodeDown, Level::Error, format!("{me} lost contact with {name}")),
    };
    Some(Event { level, node: Some(name.clone()), ..observation(node, now, kind, name, &text) })
}

/// A new member's admission record arrives after its profile.
fn joined_at(member: &MemberInfo) -> Option<Wall> {
    match member.created {
        Wall(0) => Some(member.profile.as_ref()?.started),
        admitted => Some(admitted),
    }
}

fn has_majority(members: &[MemberInfo]) -> bool {
    // Restricted hosts, which are those in a pool, have no vote.
    let voters = || members.iter().filter(|member| member.pool.is_none());
    let all = voters().filter(|member| member.state != MemberState::Left).count();
    let live = voters()
        .filter(|member| matches!(member.state, MemberState::Alive | MemberState::Draining));
    live.count() * 2 > all
}
