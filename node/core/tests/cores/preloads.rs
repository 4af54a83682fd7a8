//! A host loads a service's images when a member announces a move to it.

use membership::clock::Stamp;
use membership::message::Message;
use shoal_core::{Effect, Input, Settings};
use shoal_model::io::runtime::{ActionId, ActionResult, RuntimeAction, StartFailure};

use crate::harness::{SERVICE, addr, core, id, now, records};

/// Returns the pulls that were started, and the reported values of `is_fetching`.
fn summarize(effects: Vec<Effect>) -> (Vec<ActionId>, Vec<bool>) {
    let (mut pulls, mut reports) = (Vec::new(), Vec::new());
    for effect in effects {
        match effect {
            Effect::Runtime { id, action: RuntimeAction::Prepare { .. } } => pulls.push(id),
            Effect::Send { message: Message::ImageStatus { is_fetching, .. }, .. } => {
                reports.push(is_fetching)
            }
            _ => {}
        }
    }
    (pulls, reports)
}

#[test]
fn repeated_requests_share_a_pull_and_a_failure_also_ends_the_wait() {
    let failure = ActionResult::StartFailed {
        reason: StartFailure::NoSuchImage,
        message: "gone".to_owned().into(),
    };
    let request = |ms| {
        let message = Message::FetchImages { service: SERVICE, stamp: Stamp { ms, counter: 0 } };
        Input::Message { from: id(1), message }
    };
    for result in [ActionResult::Prepared, failure] {
        let (mut node, _) = core(0, 1, records(2, 0), &Settings::lan(), 0);
        node.handle(now(1), Input::Connected { peer: id(1), addr: addr(1) });
        let mut feed = |at, input| summarize(node.handle(now(at), input));
        assert_eq!(feed(2, request(now(0).wall.0)), (vec![], vec![]), "this version is unknown");
        let (pulls, reports) = feed(3, request(0));
        assert_eq!((pulls.len(), reports), (1, vec![true]));
        assert_eq!(feed(4, request(0)), (vec![], vec![true]));
        assert_eq!(feed(5, Input::Done { id: pulls[0], result }), (vec![], vec![false]));
        assert_eq!(feed(6, request(0)), (vec![], vec![false]));
        assert_eq!(feed(6_000, request(0)).0.len(), 1, "the image may have been pruned");
    }
}
