//! What is due for the names that are asked for, and when something is due next.
//!
//! A certificate is renewed when the authority says so, and else when a third of its time is left, a little earlier for some
//! names than for others. What failed is tried again after minutes, then after hours: authorities count failures and then
//! refuse for a while (Let's Encrypt allows five for each name and hour).

use std::collections::{BTreeMap, BTreeSet};

use membership::record::Digest;
use membership::time::{Millis, Wall};

use crate::certificates::stored::CertificateRecords;
use crate::io::certificates::{Errand, Issued, Order};

/// How long is waited after so many failures in a row, in minutes; after more, as after the last.
const PAUSES: [u64; 7] = [1, 5, 20, 60, 180, 360, 720];
const MINUTE: u64 = 60_000;
/// Part of a certificate's time over which renewals are spread.
const SPREAD: u64 = 20;
/// A certificate is not renewed sooner after it came than this, or a third of its time: where a clock is wrong, a new one may
/// seem to be old already.
const KEPT_FOR: u64 = 60 * MINUTE;

/// How long to wait after a failure; `tries` with it. `chance` spreads those that failed together.
pub(super) fn pause(tries: u32, asked: Option<Millis>, chance: u64) -> Millis {
    let step = usize::try_from(tries.saturating_sub(1)).unwrap_or(usize::MAX);
    let minutes = PAUSES.get(step).or(PAUSES.last()).copied().unwrap_or(1);
    let pause = Millis(minutes * MINUTE).max(asked.unwrap_or_default());
    pause + Millis(chance % (pause.0 / 4 + 1))
}

/// When a certificate that came at a time is to be renewed.
pub(super) fn renewal(name: &str, issued: &Issued, came: Wall) -> Wall {
    let life = issued.until.since(issued.from).0;
    let hash = Digest::of_bytes(format!("renewal {name} {}", issued.until.0).as_bytes()).0;
    // The remainder is below a part of the certificate's time.
    let earlier = (hash % u128::from(life / SPREAD + 1)) as u64;
    let due = issued.until.0.saturating_sub(life / 3 + earlier);
    Wall(due.max(came.0.saturating_add(KEPT_FOR.min(life / 3))))
}

/// What the authority has said of times, to this node. Losing it costs a question.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Told {
    /// Orders that it has not finished with, by name: where each is asked about, and when next.
    pub unfinished: BTreeMap<String, (String, Wall)>,
    /// When it wants certificates renewed, by name.
    pub renewals: BTreeMap<String, Renewal>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Renewal {
    /// Until when the certificate lasts that it is about.
    pub until: Wall,
    pub between: Option<(Wall, Wall)>,
    /// When to ask again.
    pub again: Wall,
}

impl Told {
    /// As [`renewal`], but when the authority wants it.
    fn renewal(&self, name: &str, issued: &Issued, came: Wall) -> Wall {
        let usual = renewal(name, issued, came);
        let said = self.renewals.get(name).filter(|said| said.until == issued.until);
        let Some((from, to)) = said.and_then(|said| said.between) else { return usual };
        // What is no span, or comes too late, is a mistake of the authority's.
        if to <= from || to >= issued.until {
            return usual;
        }
        let hash = Digest::of_bytes(format!("renewal {name} {}", issued.until.0).as_bytes()).0;
        let at = from.0 + (hash % u128::from(to.0 - from.0)) as u64;
        let life = issued.until.since(issued.from).0;
        Wall(at.max(came.0.saturating_add(KEPT_FOR.min(life / 3))))
    }
}

/// What of all that is to be done comes next for one node, and when there is more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    pub errand: Option<Errand>,
    pub next: Option<Wall>,
}

impl Due {
    fn later(&mut self, at: Wall) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

/// What is due now at `directory` for `names`: those that are this node's to see to. `registers`: so is the account.
/// `ready`: whether everybody who may be asked knows an order's answer. Of several names each gets its turn: an order that
/// has begun goes first.
pub(super) fn due(
    kept: &CertificateRecords,
    directory: &str,
    names: &BTreeSet<&str>,
    registers: bool,
    told: &Told,
    wall: Wall,
    ready: impl Fn(&str, &Order) -> bool,
) -> Due {
    let mut due = Due::default();
    let account = kept.accounts.get(directory);
    let Some(credentials) = account.and_then(|account| account.got.clone()) else {
        let again = account.and_then(|account| account.trouble.as_ref()).map(|t| t.again);
        match again.filter(|again| *again > wall) {
            Some(again) => due.later(again),
            None if registers => {
                let tries = account.map_or(0, |account| account.tries());
                due.errand = Some(Errand::Register { directory: directory.to_owned(), tries });
            }
            None => {}
        }
        return due;
    };
    let (mut first, mut ask) = (None, None);
    for name in names {
        let progress = kept.orders.get(*name);
        let (directory, account) = (directory.to_owned(), credentials.clone());
        if let Some(order) = progress.and_then(|progress| progress.got.clone()) {
            let again = told.unfinished.get(*name).filter(|(url, _)| *url == order.url);
            if let Some((_, again)) = again.filter(|(_, again)| *again > wall) {
                due.later(*again);
                continue;
            }
            if due.errand.is_none() && ready(name, &order) {
                let name = (*name).to_owned();
                due.errand = Some(Errand::Finish { directory, account, name, order });
            }
            continue;
        }
        // One of another authority (a test's, mostly) is replaced at once.
        let present = kept.issued.get(*name);
        let renewed = present.filter(|issued| issued.directory == directory);
        let came = kept.came.get(*name).copied().unwrap_or_default();
        let from = renewed.map(|issued| told.renewal(name, issued, came)).unwrap_or_default();
        let again = progress.and_then(|progress| progress.trouble.as_ref()).map(|t| t.again);
        let from = from.max(again.unwrap_or_default());
        if let Some(issued) = renewed.filter(|_| from > wall) {
            let said = told.renewals.get(*name).filter(|said| said.until == issued.until);
            match said.filter(|said| said.again > wall) {
                Some(said) => due.later(said.again),
                None if ask.is_none() => {
                    let (name, until) = ((*name).to_owned(), issued.until);
                    ask = Some(Errand::Ask { directory: directory.clone(), name, until });
                }
                None => {}
            }
        }
        if from > wall {
            due.later(from);
        } else if first.is_none() {
            let (renews, name) = (present.map(|issued| issued.until), (*name).to_owned());
            let tries = progress.map_or(0, |progress| progress.tries());
            first = Some(Errand::Open { directory, account, name, renews, tries });
        }
    }
    due.errand = due.errand.or(first).or(ask);
    due
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::stored::{Progress, Trouble};
    use crate::spec::files::Content;

    const DAY: u64 = 24 * 60 * MINUTE;

    fn issued(from: u64, until: u64) -> Issued {
        let (directory, chain) = ("ca".to_owned(), String::new());
        Issued { directory, chain, key: Content::default(), from: Wall(from), until: Wall(until) }
    }

    fn with_account() -> CertificateRecords {
        let mut kept = CertificateRecords::default();
        let got = Some(Content::new([1].as_slice()));
        kept.accounts.insert("ca".to_owned(), Progress { got, trouble: None });
        kept
    }

    fn order(url: &str) -> Order {
        let (token, answer) = ("t".to_owned(), "t.a".to_owned());
        Order { url: url.to_owned(), key: Content::default(), token, answer }
    }

    /// The authority said that it has nothing to say of renewals.
    fn told(kept: &CertificateRecords) -> Told {
        let said = |until| Renewal { until, between: None, again: Wall(u64::MAX) };
        let renewals = kept.issued.iter().map(|(name, one)| (name.clone(), said(one.until)));
        Told { renewals: renewals.collect(), ..Told::default() }
    }

    fn look(kept: &CertificateRecords, names: &[&str], wall: u64) -> Due {
        let names = names.iter().copied().collect();
        due(kept, "ca", &names, true, &told(kept), Wall(wall), |_, _| true)
    }

    #[test]
    fn the_authority_says_when_to_renew_and_when_to_ask_again() {
        let mut kept = with_account();
        let one = issued(0, 90 * DAY);
        kept.issued.insert("a".to_owned(), one.clone());
        let ask =
            |told: &Told, wall| due(&kept, "ca", &["a"].into(), true, told, wall, |_, _| true);
        let asks = ask(&Told::default(), Wall(5)).errand;
        assert!(
            matches!(&asks, Some(Errand::Ask { until, .. }) if *until == one.until),
            "{asks:?}"
        );
        let said = |from: u64, to: u64| {
            let between = Some((Wall(from), Wall(to)));
            let said = Renewal { until: one.until, between, again: Wall(2 * DAY) };
            Told { renewals: BTreeMap::from([("a".to_owned(), said)]), ..Told::default() }
        };
        // Something is wrong with the certificate: at once.
        let early = ask(&said(0, 2), Wall(DAY)).errand;
        assert!(matches!(early, Some(Errand::Open { .. })), "{early:?}");
        assert_eq!(
            ask(&said(40 * DAY, 41 * DAY), Wall(5)),
            Due { errand: None, next: Some(Wall(2 * DAY)) }
        );
        let again = ask(&said(40 * DAY, 41 * DAY), Wall(2 * DAY)).errand;
        assert!(matches!(again, Some(Errand::Ask { .. })), "{again:?}");
        let at = said(40 * DAY, 41 * DAY).renewal("a", &one, Wall(0));
        assert!((40 * DAY..41 * DAY).contains(&at.0), "{at:?}");
        let usual = renewal("a", &one, Wall(0));
        assert_eq!(said(5, 5).renewal("a", &one, Wall(0)), usual);
        assert_eq!(said(5, 100 * DAY).renewal("a", &one, Wall(0)), usual);
    }

    #[test]
    fn an_order_that_the_authority_still_works_on_is_kept_and_looked_at_later() {
        let mut kept = with_account();
        let begun = Progress { got: Some(order("b")), trouble: None };
        kept.orders.insert("b".to_owned(), begun);
        let mut told = Told::default();
        told.unfinished.insert("b".to_owned(), ("b".to_owned(), Wall(100)));
        let at = |told: &Told, wall| {
            due(&kept, "ca", &["b"].into(), true, told, Wall(wall), |_, _| true)
        };
        assert_eq!(at(&told, 99), Due { errand: None, next: Some(Wall(100)) });
        assert!(matches!(at(&told, 100).errand, Some(Errand::Finish { .. })));
        // It was said of another order.
        told.unfinished.insert("b".to_owned(), ("a".to_owned(), Wall(100)));
        assert!(matches!(at(&told, 99).errand, Some(Errand::Finish { .. })));
    }

    #[test]
    fn an_account_comes_first_and_one_node_makes_it() {
        let kept = CertificateRecords::default();
        let register = Errand::Register { directory: "ca".to_owned(), tries: 0 };
        assert_eq!(look(&kept, &["a"], 5).errand, Some(register));
        let nothing = Told::default();
        let others = due(&kept, "ca", &["a"].into(), false, &nothing, Wall(5), |_, _| true);
        assert_eq!(others, Due::default());
        let mut failed = CertificateRecords::default();
        let trouble = Trouble { tries: 1, why: String::new(), again: Wall(9) };
        let progress = Progress { got: None, trouble: Some(trouble) };
        failed.accounts.insert("ca".to_owned(), progress);
        assert_eq!(look(&failed, &["a"], 8), Due { errand: None, next: Some(Wall(9)) });
        let again = look(&failed, &["a"], 9).errand;
        assert!(matches!(again, Some(Errand::Register { tries: 1, .. })), "{again:?}");
    }

    #[test]
    fn a_certificate_is_renewed_when_a_third_of_its_time_is_left_and_not_all_at_once() {
        let one = issued(0, 90 * DAY);
        let times: BTreeSet<u64> =
            ["a", "b", "c", "d"].map(|name| renewal(name, &one, Wall(0)).0).into();
        assert_eq!(times.len(), 4);
        assert!(times.iter().all(|at| (55 * DAY..=60 * DAY).contains(at)), "{times:?}");
        let mut kept = with_account();
        kept.issued.insert("a".to_owned(), one.clone());
        let at = renewal("a", &one, Wall(0));
        // By a clock that is ahead it is old when it comes: that must not make a loop.
        let ahead = renewal("a", &one, Wall(400 * DAY));
        assert_eq!(ahead, Wall(400 * DAY + 60 * MINUTE));
        assert_eq!(look(&kept, &["a"], at.0 - 1), Due { errand: None, next: Some(at) });
        let renews = look(&kept, &["a"], at.0).errand;
        assert!(
            matches!(&renews, Some(Errand::Open { renews: Some(until), .. }) if *until == one.until),
            "{renews:?}"
        );
        // Another authority was chosen: its certificate takes the place of the old one now.
        kept.accounts.insert("other".to_owned(), kept.accounts["ca"].clone());
        let nothing = Told::default();
        let other = due(&kept, "other", &["a"].into(), true, &nothing, Wall(1), |_, _| true).errand;
        assert!(matches!(other, Some(Errand::Open { .. })), "{other:?}");
    }

    #[test]
    fn what_has_begun_is_finished_first_once_everybody_knows_the_answer() {
        let mut kept = with_account();
        let begun = Progress { got: Some(order("b")), trouble: None };
        kept.orders.insert("b".to_owned(), begun);
        let next = look(&kept, &["a", "b"], 5).errand;
        assert!(matches!(&next, Some(Errand::Finish { name, .. }) if name == "b"), "{next:?}");
        let nothing = Told::default();
        let names = ["a", "b"].into();
        let early = due(&kept, "ca", &names, true, &nothing, Wall(5), |_, _| false).errand;
        assert!(matches!(&early, Some(Errand::Open { name, .. }) if name == "a"), "{early:?}");
    }

    #[test]
    fn failures_are_followed_by_minutes_and_then_hours() {
        let pauses: Vec<u64> = (1..=9).map(|tries| pause(tries, None, 0).0 / MINUTE).collect();
        assert_eq!(pauses, [1, 5, 20, 60, 180, 360, 720, 720, 720]);
        // No more than five in any hour, whatever chance adds.
        assert!(pauses[..3].iter().sum::<u64>() < 60 && pauses[3] >= 60);
        assert_eq!(pause(1, Some(Millis(DAY)), 0), Millis(DAY));
        let spread = pause(4, None, 12_345_678_901);
        assert!((60 * MINUTE..=75 * MINUTE).contains(&spread.0), "{spread}");
        let mut kept = with_account();
        let trouble = Trouble { tries: 3, why: String::new(), again: Wall(100) };
        kept.orders.insert("a".to_owned(), Progress { got: None, trouble: Some(trouble) });
        assert_eq!(look(&kept, &["a"], 99), Due { errand: None, next: Some(Wall(100)) });
        let again = look(&kept, &["a", "b"], 100).errand;
        assert!(matches!(again, Some(Errand::Open { tries: 3, .. })), "{again:?}");
    }
}
