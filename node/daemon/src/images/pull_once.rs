//! One host of the cluster pulls an image from its registry, and the others have it from that one.
//!
//! A host that pulls says to those who ask that it is busy, so they wait as for any giver. Where two begin at once, the image
//! is pulled twice, and nothing else happens.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use membership::id::NodeId;
use node::images::Content;
use node::images::search::{before_in_turn, patience};
use tokio::time::{Instant, sleep};

use super::{Images, NotFetched, Stock, Wanted};

/// How often a host lets others go first. When all of them are refused, it asks the registry itself.
const TURNS: usize = 3;
/// Whoever heard for longer than this that somebody is busy has waited for a pull, which then failed.
const WAITED: Duration = Duration::from_millis(500);

/// What this host's engine is pulling from registries, and for how many at once.
#[derive(Clone, Debug, Default)]
pub(super) struct PullsUnderWay(Arc<Mutex<BTreeMap<Content, usize>>>);

impl PullsUnderWay {
    fn all(&self) -> MutexGuard<'_, BTreeMap<Content, usize>> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_under_way(&self, image: Content) -> bool {
        self.all().contains_key(&image)
    }

    fn begin(&self, image: Content) -> PullUnderWay {
        *self.all().entry(image).or_default() += 1;
        PullUnderWay { all: self.clone(), image }
    }
}

/// While it lives, others wait for the image that this host pulls.
#[derive(Debug)]
pub(crate) struct PullUnderWay {
    all: PullsUnderWay,
    image: Content,
}

impl Drop for PullUnderWay {
    fn drop(&mut self) {
        let mut all = self.all.all();
        if let Some(count) = all.get_mut(&self.image) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.image);
            }
        }
    }
}

/// An image that a member gave, or the turn to pull it from its registry.
#[derive(Debug)]
pub(crate) enum Obtained {
    /// What the engine knows it by.
    FromMember(String),
    /// With the reason why no member gave it.
    Pull(PullUnderWay, NotFetched),
}

impl Images {
    /// Has a member's image, also one that is still being pulled there, or this host's turn to pull it.
    pub(crate) async fn fetch_or_pull(self: &Arc<Self>, image: Content, name: &str) -> Obtained {
        let mut why = NotFetched::Nobody;
        for turn in 0..TURNS {
            let began = Instant::now();
            match self.fetch(image, name).await {
                Ok(known_by) => return Obtained::FromMember(known_by),
                Err(refused) => why = refused,
            }
            if why != NotFetched::Nobody {
                break;
            }
            let givers = (self.cluster.givers)().await;
            let members: Vec<NodeId> = givers.into_iter().map(|giver| giver.id).collect();
            let before = before_in_turn(self.me, image, &members);
            let waited = began.elapsed() > WAITED;
            if turn == 0 || waited {
                sleep(Duration::from_millis(patience(before.len()).0)).await;
            }
            // Said first and looked afterwards, so that of two who begin at once the later one sees it.
            let under_way = self.pulls.begin(image);
            if !self.is_coming_to(&before, image).await {
                return Obtained::Pull(under_way, why);
            }
        }
        Obtained::Pull(self.pulls.begin(image), why)
    }

    /// Whether one of these members has the image by now, or is pulling it.
    async fn is_coming_to(&self, members: &[NodeId], image: Content) -> bool {
        let wanted = Wanted::Image(image);
        let answers =
            join_all(members.iter().map(|member| self.ask_for_use(*member, &wanted))).await;
        answers.into_iter().flatten().any(|answer| answer != Stock::Lacks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_is_under_way_until_the_last_that_needs_it_is_done() {
        let (pulls, image) = (PullsUnderWay::default(), Content([1; 32]));
        let (one, other) = (pulls.begin(image), pulls.begin(image));
        drop(one);
        assert!(pulls.is_under_way(image) && !pulls.is_under_way(Content([2; 32])));
        drop(other);
        assert!(!pulls.is_under_way(image));
    }
}
