//! Nodes that are broken in what they say of volumes whose data follows their replica.

use std::sync::Arc;

use node::Effect;
use node::io::command::{Command, Reply};
use node::io::volumes::{Duties, News, Part};
use node::io::{CommandId, Input};

use super::Mutation;

/// What the driver is told.
pub(super) fn told(how: Mutation, duties: &Duties) -> Arc<Duties> {
    let mut duties = duties.clone();
    for duty in duties.values_mut() {
        match (&mut duty.part, how) {
            (Part::Begins(begins), Mutation::TakesOldData) => {
                begins.reached = false;
                begins.ask.clear();
                begins.suspects.clear();
            }
            (Part::Keeps { .. }, Mutation::KeepsNoCopies) => {
                duty.part = Part::Rests { redundant: true };
            }
            _ => {}
        }
    }
    Arc::new(duties)
}

/// An answer to what a node that hides what was set aside does not write down.
pub(super) fn hides(how: Mutation, input: &Input) -> Option<Effect> {
    match input {
        Input::Command { id, command: Command::Volume(News::Aside { .. }) }
            if how == Mutation::HidesAsides =>
        {
            Some(answer(*id))
        }
        _ => None,
    }
}

fn answer(id: CommandId) -> Effect {
    Effect::Reply { id, result: Ok(Reply::Done { warnings: Vec::new() }) }
}
