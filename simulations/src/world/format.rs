//! Trace formatting for inputs, actions and observations: one short line each, with abbreviated IDs, so that a failing
//! seed is readable.

use std::fmt;

use membership::id::TaskId;
use membership::paths::Route;
use membership::record::Record;
use shoal_model::io::runtime::{ActionResult, ObservedContainer, RuntimeAction, RuntimeEvent};
use shoal_model::io::{Input, Notice};
use shoal_model::slot::{Slot, SlotId};

/// Abbreviates an ID to a prefix that is long enough to be distinct within a run.
fn short_id(id: impl fmt::Display) -> String {
    id.to_string().chars().take(6).collect()
}

#[derive(Debug)]
pub struct ShortSlot(pub SlotId);

impl fmt::Display for ShortSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.", short_id(self.0.service))?;
        match self.0.slot {
            Slot::Index(index) => write!(f, "{index}"),
            Slot::Node(node) => f.write_str(&short_id(node)),
        }
    }
}

#[derive(Debug)]
pub struct ShortTask(pub TaskId);

impl fmt::Display for ShortTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&short_id(self.0))
    }
}

#[derive(Debug)]
pub struct ShortContainer<'a>(pub &'a ObservedContainer);

impl fmt::Display for ShortContainer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let container = self.0;
        let slot_id = ShortSlot(SlotId { service: container.service, slot: container.slot });
        write!(
            f,
            "{slot_id}/{} epoch {} {:?}",
            ShortTask(container.task),
            container.epoch.0,
            container.state
        )
    }
}

#[derive(Debug)]
pub struct ShortInput<'a>(pub &'a Input);

impl fmt::Display for ShortInput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Input::Runtime(RuntimeEvent::Container(container)) => {
                write!(f, "container {}", ShortContainer(container))
            }
            Input::Runtime(RuntimeEvent::Removed { task, .. }) => {
                write!(f, "removed {}", ShortTask(*task))
            }
            Input::Done { id, result } => {
                write!(f, "done {} ", id.0)?;
                match result {
                    ActionResult::Started(container) => {
                        write!(f, "started {}", ShortContainer(container))
                    }
                    ActionResult::Listed(all) => {
                        f.write_str("listed")?;
                        all.iter()
                            .try_for_each(|container| write!(f, " [{}]", ShortContainer(container)))
                    }
                    other => write!(f, "{other:?}"),
                }
            }
            Input::Connected { peer, .. } => write!(f, "connected {}", short_id(peer)),
            Input::Paths(paths) => {
                write!(f, "paths from {:?}:", paths.public_address)?;
                paths.peers.iter().try_for_each(|(peer, path)| match &path.route {
                    Route::Direct => write!(f, " [{} at {}]", short_id(peer), path.observed),
                    Route::Relayed(relay) => {
                        write!(f, " [{} via {}]", short_id(peer), short_id(relay))
                    }
                })
            }
            Input::Removed { by } => write!(f, "removed by {}", short_id(by)),
            Input::Disconnected { peer } => write!(f, "disconnected {}", short_id(peer)),
            Input::Command { id, command } => write!(f, "command {} {command:?}", id.0),
            other => write!(f, "{other:?}"),
        }
    }
}

#[derive(Debug)]
pub struct ShortAction<'a>(pub &'a RuntimeAction);

impl fmt::Display for ShortAction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            RuntimeAction::Start(start) => {
                let slot_id = ShortSlot(SlotId { service: start.service, slot: start.slot });
                write!(
                    f,
                    "start {slot_id}/{} epoch {} template {}",
                    ShortTask(start.task),
                    start.epoch.0,
                    start.template
                )
            }
            RuntimeAction::Networks { desired } => {
                let desired = desired.iter().flatten().map(|network| network.name.as_str());
                write!(f, "networks {}", desired.collect::<Vec<_>>().join(","))
            }
            RuntimeAction::Refresh { task, container, .. } => {
                write!(f, "refresh {} {container}", ShortTask(*task))
            }
            RuntimeAction::Check { task, .. } => write!(f, "check {}", ShortTask(*task)),
            RuntimeAction::Prepare { task, .. } => write!(f, "prepare {}", ShortTask(*task)),
            RuntimeAction::Stop { task, container, .. } => {
                write!(f, "stop {} {container}", ShortTask(*task))
            }
            RuntimeAction::Remove { task, container } => {
                write!(f, "remove {} {container}", ShortTask(*task))
            }
            RuntimeAction::List => f.write_str("list"),
        }
    }
}

#[derive(Debug)]
pub struct ShortNotice<'a>(pub &'a Notice);

impl fmt::Display for ShortNotice<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Notice::Member { name, from, to, reason, .. } => {
                write!(f, "member {name} {from:?} -> {to:?} {reason}")
            }
            Notice::Task { service, slot, task, state, text, .. } => {
                let slot_id = ShortSlot(SlotId { service: *service, slot: *slot });
                write!(f, "task {slot_id}/{} {state:?} {text}", ShortTask(*task))
            }
            other => write!(f, "{other:?}"),
        }
    }
}

#[derive(Debug)]
pub struct ShortRecords<'a>(pub &'a [Record]);

impl fmt::Display for ShortRecords<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|record| {
            let id = short_id(membership::id::ServiceId(record.key.id));
            let gone = if record.is_tombstone() { " gone" } else { "" };
            let (stamp, writer) = (record.stamp, short_id(record.writer));
            write!(
                f,
                "[{:?} {id} {}.{} by {writer}{gone}]",
                record.key.kind,
                stamp.ms % 10_000_000,
                stamp.counter
            )
        })
    }
}
