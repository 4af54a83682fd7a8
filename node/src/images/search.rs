//! Whom to ask for an image, in which order, and when there is no use in asking on.
//!
//! Members are asked a few at a time, each asker in an order of its own, so that a crowd which needs one image spreads
//! over all that have it. One that has it and gives to as many as it may at once is asked again; so are the others then,
//! for whoever has received it gives it on. One that is silent may only be slow: it is asked again until the cluster takes
//! it for gone, or for as long as is bounded here. Nobody is left when all have said that they lack it.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::time::Millis;

use super::Content;

/// Members that are asked at the same time.
pub const AT_ONCE: usize = 8;
/// How long a search waits where those that have the image are busy, for each [`CROWD`] members: in a crowd all ask all. And
/// which part of the time it has waited already: that makes a long wait hardly longer, and a short one stays short.
const WHILE_BUSY: Millis = Millis(200);
const CROWD: u64 = 16;
const OF_WAITED: u64 = 8;
/// Between two hosts that would pull the same image from its registry: the second finds that the first is at it.
const STAGGER: Millis = Millis(50);
const LONGEST_STAGGER: Millis = Millis(2_000);
/// How long it waits for members that do not answer, and how often.
const WHILE_SILENT: Millis = Millis(1_000);
const SILENT_ROUNDS: u32 = 3;

/// What came of asking a member, where it does not give the image now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Said {
    Lacks,
    /// It has the image and gives to as many as it may.
    Busy,
    /// It cannot be reached, or broke off.
    Silent,
    /// What it gave was something else. It is not asked again.
    Wrong,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Ask these, and take it from the first of them that has it.
    Ask(Vec<NodeId>),
    /// Ask for the next step after so long.
    Wait(Millis),
    /// No member that can be reached has it.
    Nobody,
}

/// One search for one thing: an image, or a layer of it.
#[derive(Clone, Debug)]
pub struct Search {
    me: NodeId,
    wanted: Content,
    said: BTreeMap<NodeId, Said>,
    silent_rounds: u32,
    /// For those that are busy.
    waited: Millis,
}

impl Search {
    pub fn new(me: NodeId, wanted: Content) -> Self {
        Self { me, wanted, said: BTreeMap::new(), silent_rounds: 0, waited: Millis::ZERO }
    }

    pub fn on_answer(&mut self, member: NodeId, said: Said) {
        self.said.insert(member, said);
    }

    /// `members`: those that can be asked now.
    pub fn next(&mut self, members: &[NodeId]) -> Next {
        let mut open: Vec<NodeId> =
            members.iter().copied().filter(|member| !self.said.contains_key(member)).collect();
        if !open.is_empty() {
            open.sort_by_key(|member| (self.rank(*member), *member));
            open.truncate(AT_ONCE);
            return Next::Ask(open);
        }
        let said = |what| members.iter().any(|member| self.said.get(member) == Some(&what));
        if said(Said::Busy) {
            self.said.retain(|_, said| *said == Said::Wrong);
            let least = WHILE_BUSY * (1 + members.len() as u64 / CROWD);
            let span = least.max(Millis(self.waited.0 / OF_WAITED));
            self.waited = self.waited + span;
            return Next::Wait(span);
        }
        if said(Said::Silent) && self.silent_rounds < SILENT_ROUNDS {
            self.silent_rounds += 1;
            self.said.retain(|_, said| *said != Said::Silent);
            return Next::Wait(WHILE_SILENT);
        }
        Next::Nobody
    }

    /// A place in this asker's own order.
    fn rank(&self, member: NodeId) -> u64 {
        place(self.wanted, &[self.me, member])
    }
}

/// Who goes before this host when an image is pulled that no member has: there is one order for each image, the same
/// everywhere, so that one host pulls it for all.
pub fn before_in_turn(me: NodeId, wanted: Content, members: &[NodeId]) -> Vec<NodeId> {
    let turn = |member: NodeId| (place(wanted, &[member]), member);
    members.iter().copied().filter(|member| turn(*member) < turn(me)).collect()
}

/// How long a host gives those who go before it to begin.
pub fn patience(before: usize) -> Millis {
    Millis((before as u64 * STAGGER.0).min(LONGEST_STAGGER.0))
}

pub(super) fn place(wanted: Content, members: &[NodeId]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = wanted.0;
    let parts = members.iter().flat_map(|member| [member.0 as u64, (member.0 >> 64) as u64]);
    parts.fold(u64::from_be_bytes([a, b, c, d, e, f, g, h]), |hash, part| mix(hash ^ part))
}

/// The finaliser of SplitMix64: every bit of the input changes half of the output's.
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: u128) -> Vec<NodeId> {
        (1..=count).map(|n| NodeId(n << 64 | n)).collect()
    }

    fn search() -> Search {
        Search::new(NodeId(99), Content([7; 32]))
    }

    /// Plays a search in which every member says what `answer` gives, until it ends; gives the waits.
    fn play(members: &[NodeId], mut answer: impl FnMut(NodeId, usize) -> Said) -> Vec<Millis> {
        let (mut search, mut waits) = (search(), Vec::new());
        loop {
            match search.next(members) {
                Next::Ask(some) => {
                    assert!(!some.is_empty() && some.len() <= AT_ONCE);
                    for member in some {
                        search.on_answer(member, answer(member, waits.len()));
                    }
                }
                Next::Wait(span) => waits.push(span),
                Next::Nobody => return waits,
            }
        }
    }

    #[test]
    fn every_member_is_asked_before_nobody_has_it() {
        let (all, mut asked) = (members(20), Vec::new());
        let waits = play(&all, |member, _| {
            asked.push(member);
            Said::Lacks
        });
        asked.sort();
        assert_eq!((asked, waits), (all, vec![]));
        assert_eq!(search().next(&[]), Next::Nobody);
    }

    #[test]
    fn while_somebody_who_has_it_is_busy_all_are_asked_again() {
        let all = members(3);
        let mut asked = 0;
        let waits = play(&all, |member, round| {
            asked += 1;
            if member == all[1] && round < 4 { Said::Busy } else { Said::Lacks }
        });
        assert_eq!((asked, waits), (15, vec![WHILE_BUSY; 4]));
    }

    #[test]
    fn the_silent_are_waited_for_until_they_are_taken_for_gone_or_the_bound_is_reached() {
        let all = members(3);
        let silent = |member, _| if member == all[0] { Said::Silent } else { Said::Lacks };
        assert_eq!(play(&all, silent).len(), SILENT_ROUNDS as usize);
        let mut search = search();
        search.on_answer(all[0], Said::Silent);
        search.on_answer(all[1], Said::Lacks);
        assert_eq!(search.next(&all[1..2]), Next::Nobody);
    }

    #[test]
    fn who_gave_something_else_is_not_asked_again() {
        let all = members(2);
        let mut search = search();
        search.on_answer(all[0], Said::Wrong);
        search.on_answer(all[1], Said::Busy);
        assert_eq!(search.next(&all), Next::Wait(WHILE_BUSY));
        assert_eq!(search.next(&all), Next::Ask(vec![all[1]]));
    }

    #[test]
    fn one_host_after_the_other_may_pull_and_each_image_begins_with_another() {
        let all = members(10);
        let turns = |wanted| {
            let others =
                |me: &NodeId| all.iter().copied().filter(|one| one != me).collect::<Vec<_>>();
            let before = |me: &NodeId| before_in_turn(*me, wanted, &others(me)).len();
            let mut turns: Vec<_> = all.iter().map(|me| (before(me), *me)).collect();
            turns.sort();
            turns
        };
        let one = turns(Content([7; 32]));
        let waits: Vec<usize> = one.iter().map(|(before, _)| *before).collect();
        assert_eq!(waits, (0..10).collect::<Vec<_>>());
        let first = |byte| turns(Content([byte; 32]))[0].1;
        let firsts: std::collections::BTreeSet<NodeId> = (0..40).map(first).collect();
        assert!(firsts.len() > 6, "{firsts:?}");
        assert_eq!((patience(0), patience(2)), (Millis(0), Millis(2 * STAGGER.0)));
        assert_eq!(patience(1_000), LONGEST_STAGGER);
    }

    #[test]
    fn askers_begin_at_different_members() {
        let all = members(40);
        let first = |me| match Search::new(NodeId(me), Content([7; 32])).next(&all) {
            Next::Ask(some) => some[0],
            other => panic!("{other:?}"),
        };
        let firsts: std::collections::BTreeSet<NodeId> = (100..140).map(first).collect();
        assert!(firsts.len() > 15, "{firsts:?}");
    }
}
