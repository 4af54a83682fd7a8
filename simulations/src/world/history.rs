//! The effects that the check of the event history compares.

use membership::id::TaskId;
use shoal_model::io::Effect;
use shoal_model::io::event::EventKind;
use shoal_model::io::runtime::RuntimeAction;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryStep {
    /// An event that gives a reason.
    StartExplained,
    EndExplained,
    /// A request to the engine.
    Start,
    Stop,
}

impl HistoryStep {
    pub(super) fn of(effect: &Effect) -> Option<(TaskId, Self)> {
        match effect {
            Effect::Runtime { action: RuntimeAction::Start(start), .. } => {
                Some((start.task, Self::Start))
            }
            Effect::Runtime { action: RuntimeAction::Stop { task, .. }, .. } => {
                Some((*task, Self::Stop))
            }
            Effect::Event { event, .. }
                if event.text.contains(": ") && !event.subject.is_empty() =>
            {
                let is_start = event.kind == EventKind::TaskStarted;
                let step = if is_start { Self::StartExplained } else { Self::EndExplained };
                Some((event.task.as_ref()?.parse().ok()?, step))
            }
            _ => None,
        }
    }
}
