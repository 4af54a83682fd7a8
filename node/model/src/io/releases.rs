//! The releases of a stack: a record of each deploy and rollback, and the rules that follow from their history.
//!
//! A running release is also the stack's lock. Its client renews a lease, so the lock of a client that has gone expires. There is
//! no consensus: a node stores its claim, and then asks all members that it reaches for theirs. Of two concurrent claims, at least
//! one therefore sees the other and is withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::Wall;
use serde::{Deserialize, Serialize};

use crate::io::operations::LEASE;
use crate::reason::stored;
use crate::slot::TemplateId;
use crate::spec::json::JsonText;

/// The number of releases that are listed, apart from older ones that keep their specs.
pub const MAX_LISTED: usize = 20;
/// The number of different good releases that keep their specs, images, secrets and configs.
pub const KEPT_GOOD: usize = 5;

/// The body of a release's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub v: u16,
    pub stack: String,
    /// Random, because both sides of a partition may choose the same number.
    pub id: u32,
    pub number: u64,
    pub kind: ReleaseKind,
    pub author: String,
    /// The directory or the git commit, as the client describes it.
    pub origin: String,
    pub started: Wall,
    pub last_seen: Wall,
    /// `None` until it has ended.
    pub outcome: Option<ReleaseOutcome>,
    /// Why it has failed.
    pub reason: String,
    /// `None` until the specs are stored, and after they are dropped.
    pub contents: Option<Contents>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseKind {
    #[default]
    Deploy,
    /// It returns to the release with this number.
    Rollback(u64),
    /// A working stack that no release describes, as the next release found it.
    Found,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseOutcome {
    Succeeded,
    /// It was stored without waiting, or a canary awaits its promotion.
    Unverified,
    Failed,
    /// Its lease has expired.
    Abandoned,
}

/// The parts of a release's specs that are needed without reading them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The [version](crate::spec::version_id) of each service that keeps running or has a schedule.
    pub versions: BTreeMap<String, TemplateId>,
    /// A hash of the whole specs of those services. A rollback usually has that of its target.
    pub digest: u64,
    pub images: BTreeSet<String>,
    /// The ids of the secrets and configs.
    pub assets: BTreeSet<String>,
}

/// The body of the record with a release's specs. It is separate, so that renewing the lease stays cheap.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReleaseSpecs {
    pub v: u16,
    pub services: Vec<JsonText>,
}

impl Release {
    /// A time in the future expires too, so that a wrong clock cannot lock a stack.
    pub fn is_running(&self, now: Wall) -> bool {
        self.outcome.is_none() && now.0.abs_diff(self.last_seen.0) < LEASE.0
    }

    /// Whether it changes the stack's version, rather than removing the stack or describing what was found.
    pub fn is_deploy_or_rollback(&self) -> bool {
        self.kind != ReleaseKind::Found && !stored::is_removal(&self.origin)
    }

    pub fn is_good(&self) -> bool {
        self.outcome == Some(ReleaseOutcome::Succeeded)
    }

    pub fn is_abandoned(&self, now: Wall) -> bool {
        !self.is_running(now) && matches!(self.outcome, None | Some(ReleaseOutcome::Abandoned))
    }

    pub fn digest(&self) -> Option<u64> {
        self.contents.as_ref().map(|contents| contents.digest)
    }

    /// Its position in the history.
    pub fn order(&self) -> (u64, Wall, u32) {
        (self.number, self.started, self.id)
    }

    /// Names it for a second person.
    pub fn describe(&self) -> String {
        format!("release {} of stack {} from {}", self.number, self.stack, self.origin)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseChange {
    pub stack: String,
    pub id: u32,
    pub step: ReleaseStep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseStep {
    /// Fails while another release runs, or if `after`, the latest number when the plan was made, is no longer the latest.
    Begin {
        after: u64,
        kind: ReleaseKind,
        author: String,
        origin: String,
    },
    /// Deletes a claim that has met a rival.
    Withdraw,
    Renew,
    /// Stores the specs and the reason, before services go back.
    Fail {
        reason: String,
    },
    End {
        outcome: ReleaseOutcome,
    },
}

/// The tasks of a service that keeps running or has a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Serving {
    pub service: String,
    pub desired: u64,
    /// The number of ready replicas of each version. A service without replicas, or a scheduled job, has its spec's version, with 0.
    pub versions: BTreeMap<TemplateId, u64>,
}

/// The releases of a stack, oldest first, and what its services run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub releases: Vec<Release>,
    pub serving: Vec<Serving>,
    /// The [digest](Contents::digest) of the stored specs.
    pub digest: u64,
    /// For that digest and those of the good releases, a hash of the same specs without their replica counts.
    pub unscaled_digests: BTreeMap<u64, u64>,
}

impl History {
    pub fn latest_number(&self) -> u64 {
        self.releases.last().map_or(0, |release| release.number)
    }

    /// The latest release that `matches`, preferably a good one. A failed release also has the versions that it did not change.
    fn find(&self, matches: impl Fn(&Contents) -> bool) -> Option<&Release> {
        let candidates = self.releases.iter();
        let candidates = candidates.filter(|one| one.contents.as_ref().is_some_and(&matches));
        candidates.max_by_key(|release| (release.is_good(), release.order()))
    }

    pub fn release_of(&self, service: &str, version: TemplateId) -> Option<&Release> {
        let has_version = |contents: &Contents| contents.versions.get(service) == Some(&version);
        let current = self.current().filter(|one| one.contents.as_ref().is_some_and(has_version));
        // A release gets its specs only when it fails or ends.
        let unfinished =
            self.releases.last().filter(|one| one.contents.is_none() && !one.is_good());
        current.or_else(|| self.find(has_version)).or(unfinished)
    }

    /// The release whose services all serve, each with that release's version only, while no other service does.
    pub fn current(&self) -> Option<&Release> {
        let up = self.serving.iter().filter(|serving| !serving.versions.is_empty());
        self.find(|contents| {
            up.clone().count() == contents.versions.len()
                && up.clone().all(|Serving { service, versions, .. }| {
                    versions.keys().all(|version| contents.versions.get(service) == Some(version))
                })
        })
    }

    fn without_counts(&self, digest: u64) -> u64 {
        self.unscaled_digests.get(&digest).copied().unwrap_or(digest)
    }

    /// Whether two releases are different versions of the stack. Replica counts make a difference only between two deploys,
    /// because any other release may have them from a command.
    fn differ(&self, one: &Release, other: &Release) -> bool {
        let are_deploys = one.kind == ReleaseKind::Deploy && other.kind == ReleaseKind::Deploy;
        match (one.digest(), other.digest()) {
            (Some(one), Some(other)) if !are_deploys => {
                self.without_counts(one) != self.without_counts(other)
            }
            (one, other) => one != other,
        }
    }

    /// The release to which a rollback returns by default. That is the last good one, unless it is the latest and nothing but
    /// replica counts has changed since. Repeated rollbacks go further back, instead of returning to the release that the first
    /// one has left.
    pub fn rollback_target(&self) -> Option<&Release> {
        let mut good = self.releases.iter().rev().filter(|release| release.is_good());
        let last = good.next()?;
        let stored = self.without_counts(self.digest);
        let is_edited = last.digest().is_some_and(|digest| self.without_counts(digest) != stored);
        if is_edited || self.releases.last() != Some(last) {
            return Some(last);
        }
        let mut before = last.number;
        for release in self.releases.iter().rev().filter(|release| release.is_good()) {
            match release.kind {
                ReleaseKind::Rollback(target) if release.number == before => before = target,
                _ if release.number < before && self.differ(release, last) => {
                    return Some(release);
                }
                _ => {}
            }
        }
        None
    }
}

/// Returns a release of another member that rules out the claim `own`. `known` are this node's releases of the stack.
pub fn find_rival<'r>(
    own: &Release,
    known: &[Release],
    theirs: &'r [Release],
    now: Wall,
) -> Option<&'r Release> {
    let has_ended = |id| known.iter().any(|release| release.id == id && release.outcome.is_some());
    theirs.iter().find(|other| {
        other.id != own.id
            && !has_ended(other.id)
            && (other.is_running(now) || other.number >= own.number)
    })
}

/// Returns the release that a running one must give way to: its successor, or an earlier one from the other side of a partition.
pub fn find_winner<'r>(own: &Release, known: &'r [Release], now: Wall) -> Option<&'r Release> {
    known.iter().find(|other| {
        // A claim that has not been renewed may be about to be withdrawn.
        let is_established = other.last_seen > other.started && !other.is_abandoned(now);
        let is_earlier = other.number == own.number && other.order() < own.order();
        is_established && (other.number > own.number || is_earlier && other.is_running(now))
    })
}

/// Drops the contents of the releases that are too old, and returns those that leave the history.
pub fn prune(releases: &mut Vec<Release>) -> Vec<Release> {
    let (mut kept, total) = (BTreeSet::new(), releases.len());
    for (age, release) in releases.iter_mut().rev().enumerate() {
        let good_digest = if release.is_good() { release.digest() } else { None };
        let is_kept = match good_digest {
            Some(digest) if kept.contains(&digest) => age < MAX_LISTED,
            Some(digest) => kept.len() < KEPT_GOOD && kept.insert(digest),
            // The specs of a failed release describe the services that have not gone back, until a good one follows.
            None => kept.is_empty() && age < 2,
        };
        if !is_kept {
            release.contents = None;
        }
    }
    let mut age = total;
    let is_dropped = |release: &mut Release| {
        age -= 1;
        age >= MAX_LISTED && release.contents.is_none()
    };
    releases.extract_if(.., is_dropped).collect()
}

#[cfg(test)]
mod tests {
    use super::ReleaseOutcome::{Failed, Succeeded};
    use super::*;

    fn release(number: u64, outcome: Option<ReleaseOutcome>, version: u64) -> Release {
        let versions = [("web".to_owned(), TemplateId(version))].into();
        let contents = Some(Contents { versions, digest: version, ..Contents::default() });
        Release { id: number as u32, number, outcome, contents, ..Release::default() }
    }

    fn good(number: u64, version: u64) -> Release {
        release(number, Some(Succeeded), version)
    }

    fn history(releases: &[Release], versions: &[u64]) -> History {
        let digest = versions.last().copied().or_else(|| releases.last()?.digest()).unwrap();
        let versions = versions.iter().map(|version| (TemplateId(*version), 1)).collect();
        let serving = vec![Serving { service: "web".to_owned(), desired: 1, versions }];
        // The digests 21 and 22 are version 2 with other replica counts.
        let unscaled_digests = [(21, 2), (22, 2)].into();
        History { releases: releases.to_vec(), serving, digest, unscaled_digests }
    }

    #[test]
    fn the_stored_format_is_fixed() {
        let json = r#"{"v":1,"stack":"s","id":7,"number":2,"kind":{"rollback":1},"author":"a","origin":"o","started":5,"last_seen":6,"outcome":"succeeded","reason":"","contents":{"versions":{"s_web":9},"digest":3,"images":["i"],"assets":["x"]}}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<Release>(json).unwrap()).unwrap(),
            json
        );
        let json = r#"{"v":1,"services":[{"Name":"s_web"}]}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<ReleaseSpecs>(json).unwrap()).unwrap(),
            json
        );
    }

    #[test]
    fn a_rollback_returns_to_the_last_good_release_and_then_goes_further_back() {
        let target = |releases: &[Release], versions: &[u64]| {
            history(releases, versions).rollback_target().map(|release| release.number)
        };
        let failed = |number| release(number, Some(Failed), number);
        let back = |number, to| Release { kind: ReleaseKind::Rollback(to), ..good(number, to) };
        assert_eq!(target(&[good(1, 1)], &[1]), None);
        assert_eq!(target(&[good(1, 1), good(2, 2)], &[2]), Some(1));
        assert_eq!(target(&[good(1, 1), good(2, 2)], &[]), Some(1), "release 2 crashes later");
        assert_eq!(target(&[good(1, 1), good(2, 2)], &[9]), Some(2), "an edit by hand");
        assert_eq!(target(&[good(1, 1), good(2, 2), failed(3), failed(4)], &[]), Some(2));
        assert_eq!(target(&[good(1, 1), good(2, 2), good(3, 2)], &[2]), Some(1), "an equal one");
        let mut releases = vec![good(1, 1), good(2, 2), good(3, 3), back(4, 2)];
        assert_eq!(target(&releases, &[2]), Some(1));
        releases.push(Release { kind: ReleaseKind::Rollback(4), ..good(5, 2) });
        assert_eq!(target(&releases, &[2]), Some(1));
        releases.push(back(6, 1));
        assert_eq!(target(&releases, &[1]), None);
    }

    #[test]
    fn a_rollback_leaves_a_version_that_was_scaled_by_hand() {
        let target = |releases: &[Release], digest: u64| {
            history(releases, &[digest]).rollback_target().map(|release| release.number)
        };
        let found = Release { kind: ReleaseKind::Found, ..good(3, 21) };
        assert_eq!(target(&[good(1, 1), good(2, 2)], 21), Some(1));
        assert_eq!(target(&[good(1, 1), good(2, 2), found.clone(), good(4, 2)], 2), Some(1));
        let back = Release { kind: ReleaseKind::Rollback(3), ..good(5, 21) };
        assert_eq!(target(&[good(1, 1), good(2, 2), found, good(4, 4), back], 22), Some(1));
        assert_eq!(
            target(&[good(1, 1), good(2, 2), good(3, 21)], 21),
            Some(2),
            "a count in the file"
        );
    }

    #[test]
    fn a_release_is_current_only_while_nothing_else_serves() {
        let releases = [good(1, 1), good(2, 2), release(3, Some(Failed), 2)];
        let current = |versions| history(&releases, versions).current().map(|one| one.number);
        assert_eq!(
            [&[1][..], &[2], &[1, 2], &[], &[9]].map(current),
            [Some(1), Some(2), None, None, None]
        );
    }

    #[test]
    fn failures_do_not_displace_the_good_releases() {
        let mut releases = Vec::new();
        for number in 1..=60 {
            releases.push(release(
                number,
                Some(if number <= 8 { Succeeded } else { Failed }),
                number,
            ));
            prune(&mut releases);
        }
        let kept = releases.iter().filter(|release| release.contents.is_some());
        assert_eq!(Vec::from_iter(kept.map(|release| release.number)), [4, 5, 6, 7, 8, 59, 60]);
        assert_eq!(releases.len(), MAX_LISTED + KEPT_GOOD);
    }

    #[test]
    fn rollbacks_do_not_displace_the_releases_that_they_may_return_to() {
        let mut releases = Vec::new();
        for (number, version) in (1..).zip([1, 2, 3, 4, 5, 4, 3, 2]) {
            releases.push(good(number, version));
            prune(&mut releases);
        }
        assert!(releases.iter().all(|release| release.contents.is_some()));
    }

    #[test]
    fn a_claim_gives_way_to_what_any_member_knows() {
        let (own, now) = (release(2, None, 0), Wall(1));
        let rival =
            |known: &[Release], theirs: Release| find_rival(&own, known, &[theirs], now).is_some();
        assert!(!rival(&[], own.clone()) && !rival(&[], good(1, 1)));
        assert!(rival(&[], Release { id: 9, ..own.clone() }));
        assert!(rival(&[], Release { id: 9, ..good(2, 1) }), "this node has missed a release");
        assert!(rival(&[], release(1, None, 0)));
        assert!(!rival(&[good(1, 1)], release(1, None, 0)), "the member has missed its end");
    }
}
