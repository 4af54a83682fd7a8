//! What this node holds: for each slot it claims, the present attempt to run it, the one that is to
//! replace it, and how the attempts before went. Data and small questions; `Tasks` has the transitions.

use std::net::Ipv4Addr;

use membership::id::{NetworkId, NodeId, TaskId};
use membership::time::{Instant, Millis, Now, Wall};

use crate::io::runtime::ActionId;
use crate::slot::{
    Claim, Epoch, Phase, Place, Slot, TaskState, TaskStatus, TemplateId, short_text,
};
use crate::tasks::files::Editions;
use crate::tasks::start::Recipe;

/// What is said of a task whose update waits.
pub(crate) const NO_ROOM: &str = "its update waits: no host has room for what it asks for now";
/// As [`NO_ROOM`], of its constraints.
pub(crate) const NO_HOST: &str =
    "no node satisfies the constraints of its update and has room: it goes on where it is";

/// How far one attempt has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The runtime was told to fetch what it needs. Its predecessor runs on meanwhile.
    Preparing(ActionId),
    /// What it needs is here: its predecessor may be stopped.
    Prepared,
    /// Waits for its turn: only so many containers are started at once.
    Queued,
    /// The runtime was told to start it.
    Starting(ActionId),
    /// Its container runs and has yet to report healthy.
    Warming,
    /// It serves.
    Ready,
}

/// One attempt to fill a slot.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub status: TaskStatus,
    pub recipe: Recipe,
    pub stage: Stage,
    /// When it entered its stage.
    pub since: Instant,
    /// When its container was first seen running.
    pub running_since: Option<Instant>,
    /// Which replaced configs it has; `None` when an earlier process of this node started it.
    pub editions: Option<Editions>,
    /// No replacement of its files is tried before this.
    pub refresh_at: Instant,
    /// What it has on the networks of the cluster; empty until it is started.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// What is to be known of it while it runs.
    pub remark: Option<String>,
    /// Its `stop_grace_period`, which outlives its service. Unknown for some adopted tasks of an older template.
    pub stop_grace: Option<Millis>,
}

impl Run {
    /// One that waits for its turn.
    pub(crate) fn new(id: TaskId, slot: Slot, recipe: Recipe, now: Now) -> Self {
        let status = TaskStatus {
            id,
            slot,
            template: recipe.template,
            created: now.wall,
            state: TaskState::Assigned,
            since: now.wall,
            message: "waiting for its turn to start".to_owned(),
            error: None,
            container: None,
            pid: None,
            exit_code: None,
            ports: Vec::new(),
        };
        Self {
            status,
            recipe,
            stage: Stage::Queued,
            since: now.at,
            running_since: None,
            editions: None,
            refresh_at: now.at,
            addresses: Vec::new(),
            remark: None,
            stop_grace: None,
        }
    }

    pub(crate) fn id(&self) -> TaskId {
        self.status.id
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    pub(crate) fn waits_for_room(&self) -> bool {
        self.remark.as_deref() == Some(NO_ROOM)
    }

    /// No container was ordered for it yet.
    pub(crate) fn is_ahead(&self) -> bool {
        matches!(self.stage, Stage::Preparing(_) | Stage::Prepared | Stage::Queued)
    }

    pub(crate) fn set(&mut self, state: TaskState, message: &str, wall: Wall) {
        if self.status.state != state {
            self.status.since = wall;
        }
        self.status.state = state;
        message.clone_into(&mut self.status.message);
    }
}

/// A slot that this node claims.
#[derive(Clone, Debug)]
pub(crate) struct OwnSlot {
    pub epoch: Epoch,
    /// The present attempt; `None` while a restart delay runs or its predecessor is being stopped.
    pub run: Option<Run>,
    /// The attempt that replaces `run`: once it is ready (start-first updates), or once what it needs is
    /// on this host (stop-first).
    pub next: Option<Run>,
    /// The attempt that must be gone before another may start (stop-first updates, host ports).
    pub waits_for: Option<TaskId>,
    /// Failed attempts in a row.
    pub failures: u32,
    /// When each attempt that failed did, for the spec's limit over a window.
    pub failed_at: Vec<Instant>,
    /// No attempt starts before this.
    pub not_before: Instant,
    /// This claim was made to take the slot off another node that still serves it.
    pub relieves: Option<NodeId>,
    /// That node had to let go of it when the claim was made: it was drained, or a constraint kept the service from it.
    pub rescues: bool,
    /// It is let go of once its task has stopped: an emptier host has its data and goes on with it.
    pub hands_over: bool,
    /// The slot's work is done and the outcome stands.
    pub outcome: Option<TaskStatus>,
    /// The last attempt that ended, shown while there is no present one.
    pub last: Option<TaskStatus>,
    /// The claim was restated from a container that had ended when it was found: this node may have
    /// claimed again since and forgotten it with its memory, so the next attempt draws a new epoch.
    pub restated: bool,
    /// Its volume follows it, and is not ready to be written here: nothing is started before.
    pub lacks_volume: bool,
    /// Of a job: nothing is started before this, so that a better claim made at the same time is heard of.
    pub settles_at: Option<Instant>,
    /// Of a job: when it was first seen to be recorded that the slot has ended.
    pub recorded: Option<Instant>,
}

impl OwnSlot {
    pub(crate) fn new(epoch: Epoch, at: Instant) -> Self {
        Self {
            epoch,
            run: None,
            next: None,
            waits_for: None,
            failures: 0,
            failed_at: Vec::new(),
            not_before: at,
            relieves: None,
            rescues: false,
            hands_over: false,
            outcome: None,
            last: None,
            restated: false,
            lacks_volume: false,
            settles_at: None,
            recorded: None,
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        if self.outcome.is_some() {
            Phase::Complete
        } else if self.is_ready() {
            Phase::Ready
        } else {
            Phase::Starting
        }
    }

    /// Something was started for it, or its work is done: what is found beside that is one too many.
    pub(crate) fn is_taken(&self) -> bool {
        self.outcome.is_some() || self.run.as_ref().is_some_and(|run| !run.is_ahead())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.run.as_ref().is_some_and(Run::is_ready)
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.run.iter().chain(self.next.iter())
    }

    pub(crate) fn runs_mut(&mut self) -> impl Iterator<Item = &mut Run> {
        self.run.iter_mut().chain(self.next.iter_mut())
    }

    /// What the others are told.
    pub(crate) fn claim(&self, slot: Slot) -> Option<Claim> {
        let task = self
            .outcome
            .as_ref()
            .or(self.run.as_ref().map(|r| &r.status))
            .or(self.next.as_ref().map(|r| &r.status))
            .or(self.last.as_ref())?;
        let mut task = task.clone();
        // Nobody is told of the attempt that is to follow, but why it does not yet.
        let follows = self.next.as_ref().and_then(|next| next.status.on_its_way());
        if let Some(text) = follows.filter(|_| self.run.is_some() && task.error.is_none()) {
            task.error = Some(short_text(&format!("its update waits for {text}")));
        }
        Some(Claim { slot, epoch: self.epoch, phase: self.phase(), failures: self.failures, task })
    }
}

/// A container on its way out.
#[derive(Clone, Debug)]
pub(crate) struct Stopping {
    pub place: Place,
    pub status: TaskStatus,
    pub grace: Millis,
    /// The action under way; `None` while waiting for `retry_at`.
    pub action: Option<ActionId>,
    pub retry_at: Instant,
    pub tries: u32,
    /// It was being started when it was given up: stop it as soon as the start is answered.
    pub starting: bool,
    /// The engine was away when it was decided. What it was decided for may have passed: the container
    /// is looked at and the decision made again before it is carried out.
    pub decide_again: bool,
    /// Nobody else gets these until it is gone.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The named volumes of a container that was found left over. Its service may be gone, and cannot say.
    pub volumes: Vec<String>,
}

impl Stopping {
    /// To be stopped now.
    pub(crate) fn new(place: Place, status: TaskStatus, grace: Millis, at: Instant) -> Self {
        Self {
            place,
            status,
            grace,
            action: None,
            retry_at: at,
            tries: 0,
            starting: false,
            decide_again: false,
            addresses: Vec::new(),
            volumes: Vec::new(),
        }
    }

    /// Its stop may be ordered, once `retry_at` has come.
    pub(crate) fn is_waiting(&self) -> bool {
        self.action.is_none() && !self.starting && !self.decide_again
    }
}

/// What is still said of a slot that this node has let go of, because nobody is to run it.
#[derive(Clone, Debug)]
pub(crate) struct Farewell {
    pub claim: Claim,
    /// It is said no longer than this.
    pub until: Instant,
}

/// The newest container of a slot that has ended: kept for its logs, and because its label is the only
/// durable word about the epoch under which this node held the slot last.
#[derive(Clone, Debug)]
pub(crate) struct KeptContainer {
    pub task: TaskId,
    pub template: TemplateId,
    pub container: String,
    pub epoch: Epoch,
    pub created: Wall,
}
