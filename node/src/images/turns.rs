//! To how many a host gives the same layer.
//!
//! Whoever has received it can give it as well. A host that has given it to a few therefore sends the next ones to those,
//! and a crowd is served in a few waves instead of by one host. Now and then it asks the few whether they still have it: if
//! they are gone, it gives it again.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};

use super::Content;

/// How many get a layer from one host before it sends others away.
const RECEIVERS: usize = 2;
/// How long it relies on those without asking them.
const TRUST: Millis = Millis(15_000);
/// What nobody has asked for in so long is forgotten.
const FORGOTTEN: Millis = Millis(3_600_000);

/// What to do about a member that asks for a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Serving {
    Give,
    /// Others have it, or are just getting it.
    SendAway,
    /// As before, and meanwhile these are to be asked whether they have it: see [`Turns::have_it`].
    SendAwayAndAsk(Vec<NodeId>),
}

/// One layer that was given lately.
#[derive(Clone, Debug, Default)]
struct Given {
    to: BTreeSet<NodeId>,
    under_way: usize,
    /// When it was last known that those have it.
    known: Instant,
    /// When somebody last asked for it.
    wanted: Instant,
}

/// What a host has given lately.
#[derive(Clone, Debug, Default)]
pub struct Turns(BTreeMap<Content, Given>);

impl Turns {
    /// Whether a member gets this now. Whoever tries again is not sent away.
    pub fn of(&mut self, part: Content, to: NodeId, at: Instant) -> Serving {
        let Some(given) = self.0.get_mut(&part) else { return Serving::Give };
        given.wanted = at;
        if given.to.len() < RECEIVERS || given.to.contains(&to) {
            return Serving::Give;
        }
        if given.under_way > 0 || at.since(given.known) < TRUST {
            return Serving::SendAway;
        }
        // Until they have answered nobody else asks them.
        given.known = at;
        Serving::SendAwayAndAsk(given.to.iter().copied().collect())
    }

    pub fn begins(&mut self, part: Content, to: NodeId, at: Instant) {
        self.0.retain(|_, given| given.under_way > 0 || at.since(given.wanted) < FORGOTTEN);
        let given = self.0.entry(part).or_default();
        given.to.insert(to);
        given.under_way += 1;
        (given.known, given.wanted) = (at, at);
    }

    /// What was begun has ended: `whole`, or it broke off, and somebody else may have it instead.
    pub fn ends(&mut self, part: Content, to: NodeId, whole: bool, at: Instant) {
        let Some(given) = self.0.get_mut(&part) else { return };
        given.under_way = given.under_way.saturating_sub(1);
        match whole {
            true => given.known = at,
            false => {
                given.to.remove(&to);
            }
        }
    }

    /// Which of those that were asked have the layer. Others may get it in place of the rest.
    pub fn have_it(&mut self, part: Content, asked: &[NodeId], have: &BTreeSet<NodeId>) {
        if let Some(given) = self.0.get_mut(&part) {
            given.to.retain(|member| !asked.contains(member) || have.contains(member));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: Content = Content([7; 32]);

    fn given_to_a_few(at: Instant) -> (Turns, Vec<NodeId>) {
        let (mut turns, few) = (Turns::default(), vec![NodeId(0), NodeId(1)]);
        assert_eq!(few.len(), RECEIVERS);
        for to in &few {
            assert_eq!(turns.of(PART, *to, at), Serving::Give);
            turns.begins(PART, *to, at);
        }
        (turns, few)
    }

    #[test]
    fn a_few_are_served_and_the_rest_go_to_those_while_they_have_it() {
        let now = Instant(1_000);
        let (mut turns, few) = given_to_a_few(now);
        assert_eq!(turns.of(PART, NodeId(9), now + TRUST * 9), Serving::SendAway, "still travels");
        assert_eq!(turns.of(PART, few[0], now), Serving::Give, "it tries again");
        assert_eq!(turns.of(Content([8; 32]), NodeId(9), now), Serving::Give);
        for to in &few {
            turns.ends(PART, *to, true, now);
        }
        assert_eq!(turns.of(PART, NodeId(9), now), Serving::SendAway);
        let later = now + TRUST;
        assert_eq!(turns.of(PART, NodeId(9), later), Serving::SendAwayAndAsk(few.clone()));
        assert_eq!(turns.of(PART, NodeId(9), later), Serving::SendAway, "they were asked already");
        turns.have_it(PART, &few, &few.iter().copied().collect());
        assert_eq!(turns.of(PART, NodeId(9), later), Serving::SendAway);
        turns.have_it(PART, &few, &BTreeSet::from([few[1]]));
        assert_eq!(
            turns.of(PART, NodeId(9), later),
            Serving::Give,
            "in place of the one that is gone"
        );
    }

    #[test]
    fn who_did_not_get_all_of_it_cannot_give_it() {
        let now = Instant(1_000);
        let (mut turns, few) = given_to_a_few(now);
        turns.ends(PART, few[0], false, now);
        assert_eq!(turns.of(PART, NodeId(9), now), Serving::Give);
    }

    /// Twenty hosts want what one has; each asks all others, in its own order, whenever it was sent away. Also where a layer
    /// travels for minutes, nobody gives more than a few copies, and all have it in the end.
    #[test]
    fn no_host_gives_a_crowd_more_than_a_few_copies() {
        for travels in [2, 30, 300] {
            let mut has = vec![(0_usize, 0_u64)];
            let mut turns = vec![Turns::default(); 20];
            let mut given = vec![0; 20];
            let mut on_their_way: Vec<(usize, usize, u64)> = Vec::new();
            for second in 1..travels * 20 {
                let at = Instant(second * 1_000);
                on_their_way.retain(|(giver, asker, since)| {
                    let arrived = since + travels <= second;
                    if arrived {
                        turns[*giver].ends(PART, NodeId(*asker as u128), true, at);
                        has.push((*asker, second));
                    }
                    !arrived
                });
                for asker in 1..20 {
                    let comes = on_their_way.iter().any(|(_, to, _)| *to == asker);
                    if comes || has.iter().any(|(host, _)| *host == asker) {
                        continue;
                    }
                    let mut there: Vec<usize> = has.iter().map(|(host, _)| *host).collect();
                    there.sort_by_key(|host| (host * 7 + asker * 13) % 20);
                    let to = NodeId(asker as u128);
                    let giver =
                        there.into_iter().find(|host| match turns[*host].of(PART, to, at) {
                            Serving::Give => true,
                            Serving::SendAway => false,
                            Serving::SendAwayAndAsk(few) => {
                                let all =
                                    has.iter().map(|(host, _)| NodeId(*host as u128)).collect();
                                turns[*host].have_it(PART, &few, &all);
                                false
                            }
                        });
                    if let Some(giver) = giver {
                        turns[giver].begins(PART, to, at);
                        given[giver] += 1;
                        on_their_way.push((giver, asker, second));
                    }
                }
            }
            assert_eq!(has.len(), 20, "a layer travels for {travels} s");
            assert!(given.iter().all(|copies| *copies <= RECEIVERS), "{travels} s: {given:?}");
        }
    }
}
