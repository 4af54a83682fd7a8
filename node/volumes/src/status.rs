//! The replication status of each volume on this host, for the API and for peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use membership::time::Millis;
use shoal_files::since_boot;
use shoal_model::io::backups::has_caught_up;
use shoal_model::io::volume_status::{HostVolumes, ReplicationState, RoundMethod, RoundStats};
use shoal_replication::{SnapshotOutcome, Status};
use shoal_system::lock::locked;
use shoal_volume_sync::{Error, Target};
use tokio::sync::watch;
use tracing::{error, info};

/// How long a stream that was ended for lack of space is reported. The next one may fail in the same way.
const SPACE_PROBLEM_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Status shared between the replication driver, which writes it, and its readers.
#[derive(Clone, Debug, Default)]
pub struct SharedStatus {
    states: Arc<Mutex<BTreeMap<String, ReplicationState>>>,
    observed: Arc<Mutex<BTreeMap<String, Observations>>>,
    /// The time that `states` describes. Like all such times, it is a reading of [`since_boot`], which counts a suspension.
    published_at: watch::Sender<Duration>,
    /// The bundles whose writer is to be asked for an early comparison, each by its first volume.
    awaited: watch::Sender<BTreeSet<String>>,
}

/// The facts about a volume that only its jobs know.
#[derive(Debug, Default)]
struct Observations {
    rounds: RoundStats,
    /// When this host last applied a round.
    applied_at: Option<Duration>,
    /// For a standby that receives snapshots: when the last round came, and how long before that the scrub was complete.
    scrubbed: Option<(Instant, Option<Duration>)>,
    /// For a standby that has sent cached hashes: when the least recently read of those files was read.
    oldest_read: Option<Duration>,
    scrub_problem: Option<String>,
    /// The latest mismatch has been counted, and is not repaired yet.
    awaits_repair: bool,
    /// Names data that is not replicated.
    skipped_problem: Option<String>,
    /// Why rounds walk a large volume.
    tracking_problem: Option<String>,
    /// Why the image does not accept writes.
    image_problem: Option<String>,
    /// When and why a stream was last ended to free its snapshots.
    space_problem: Option<(Instant, String)>,
}

impl SharedStatus {
    pub fn all(&self) -> HostVolumes {
        HostVolumes(locked(&self.states).clone())
    }

    /// Signals each publication. While the result exists, the driver publishes after every event.
    pub(super) fn subscribe(&self) -> watch::Receiver<Duration> {
        self.published_at.subscribe()
    }

    pub(super) fn request_comparison(&self, names: &[String]) {
        self.awaited.send_modify(|awaited| awaited.extend(names.first().cloned()));
    }

    /// Waits for calls of [`Self::request_comparison`], and returns their bundles. It is safe to cancel.
    pub(super) async fn take_comparison_requests(&self) -> BTreeSet<String> {
        // The sender lives as long as `self`.
        drop(self.awaited.subscribe().wait_for(|awaited| !awaited.is_empty()).await);
        self.awaited.send_replace(BTreeSet::new())
    }

    pub(super) fn has_subscribers(&self) -> bool {
        self.published_at.receiver_count() > 0
    }

    /// Whether the standby copies have everything that was written before `moment`. A lag is compared with the time of its
    /// publication, so an outdated status cannot make a copy look newer.
    pub(super) fn has_writes_before(&self, volumes: &[String], moment: Duration) -> bool {
        let states = locked(&self.states);
        let age = crate::millis(self.published_at.borrow().saturating_sub(moment));
        let lag = |volume: &String| states.get(volume)?.behind_ms.map(Millis);
        volumes.iter().all(|volume| has_caught_up(lag(volume), age))
    }

    /// When this process last applied a round to one of the volumes.
    pub(super) fn applied_at(&self, volumes: &[String]) -> Option<Duration> {
        let observed = locked(&self.observed);
        volumes.iter().filter_map(|volume| observed.get(volume)?.applied_at).max()
    }

    /// Replaces the state of all volumes with that at the time `at`, and logs problems when they begin.
    pub(super) fn publish(&self, all: BTreeMap<String, Status>, at: Duration) {
        let mut states = locked(&self.states);
        let before = std::mem::take(&mut *states);
        let mut observed = locked(&self.observed);
        observed.retain(|volume, _| all.contains_key(volume));
        for (volume, status) in all {
            let Observations {
                rounds,
                scrubbed,
                oldest_read,
                scrub_problem,
                skipped_problem,
                tracking_problem,
                image_problem,
                space_problem,
                ..
            } = observed.entry(volume.clone()).or_default();
            space_problem.take_if(|(at, _)| at.elapsed() > SPACE_PROBLEM_LIFETIME);
            let observed_problem = scrub_problem.clone().or_else(|| Some(space_problem.clone()?.1));
            let problems = [
                status.problem.or(observed_problem),
                skipped_problem.clone(),
                image_problem.clone(),
                tracking_problem.clone(),
            ];
            let (before, reason) =
                (before.get(&volume), Vec::from_iter(problems.into_iter().flatten()).join("; "));
            if !reason.is_empty() && before.is_none_or(|before| before.reason != reason) {
                info!(volume, %reason, "replication is waiting");
            }
            let behind_ms = status.behind.map(|behind| behind.0);
            let arrived =
                if behind_ms.is_some() { 0 } else { before.map_or(0, |before| before.arrived) };
            let verified_ms = status.verified.and_then(|connected| match *scrubbed {
                Some((at, ago)) => Some(crate::millis(ago?.saturating_add(at.elapsed())).0),
                None => Some(
                    connected.0.max(crate::millis(at.saturating_sub(oldest_read.unwrap_or(at))).0),
                ),
            });
            states.insert(
                volume,
                ReplicationState {
                    behind_ms,
                    arrived,
                    reason,
                    bytes: status.bytes,
                    verified_ms,
                    rounds: RoundStats { is_unwritable: image_problem.is_some(), ..*rounds },
                },
            );
        }
        self.published_at.send_replace(at);
    }

    fn observe(&self, volumes: &[String], update: impl Fn(&mut Observations)) {
        let mut observed = locked(&self.observed);
        volumes.iter().for_each(|volume| update(observed.entry(volume.clone()).or_default()));
    }

    pub(super) fn record_snapshot(
        &self,
        volumes: &[String],
        method: RoundMethod,
        snapshot: SnapshotOutcome,
        max_freeze: Millis,
    ) {
        let frozen = match snapshot {
            SnapshotOutcome::Taken { frozen }
            | SnapshotOutcome::Captured { frozen, .. }
            | SnapshotOutcome::Disturbed { frozen } => frozen,
            SnapshotOutcome::TooLarge => max_freeze,
            SnapshotOutcome::Unchanged | SnapshotOutcome::NoCgroup => return,
        };
        self.observe(volumes, |observed| observed.rounds.latest = Some((method, frozen)));
    }

    pub(super) fn set_image_problem(&self, volume: &str, problem: Option<String>) {
        locked(&self.observed).entry(volume.to_owned()).or_default().image_problem = problem;
    }

    pub(super) fn set_skipped_problem(&self, volume: &str, problem: Option<String>) {
        locked(&self.observed).entry(volume.to_owned()).or_default().skipped_problem = problem;
    }

    pub(super) fn set_tracking_problem(&self, volume: &str, problem: Option<String>) {
        locked(&self.observed).entry(volume.to_owned()).or_default().tracking_problem = problem;
    }

    pub(super) fn record_lack_of_space(&self, volumes: &[String], problem: &str) {
        self.observe(volumes, |observed| {
            observed.space_problem = Some((Instant::now(), problem.to_owned()))
        });
    }

    /// Records the end of a pass of the scrub on the writer.
    pub(super) fn record_scrub(&self, volumes: &[String], result: &Result<(), Error>) {
        let problem = result.as_ref().err().map(|error| {
            error!(?volumes, %error, "the scrub cannot read a volume");
            format!("the standby copies cannot be verified, and this host's disk may be damaged: {error}")
        });
        self.observe(volumes, |observed| observed.scrub_problem.clone_from(&problem));
    }

    pub(super) fn record_verification(&self, volumes: &[String], oldest_read: Option<Duration>) {
        self.observe(volumes, |observed| observed.oldest_read = oldest_read);
    }

    pub(super) fn record_round(&self, volumes: &[String], at: Duration) {
        self.observe(volumes, |observed| observed.applied_at = Some(at));
    }

    /// Records the result of a round on a standby.
    pub(super) fn record_applied(
        &self,
        volumes: &[String],
        target: &Target,
        result: &Result<(), Error>,
    ) {
        self.record_round(volumes, since_boot());
        match result {
            Ok(()) => {
                for (index, volume) in volumes.chunks(1).enumerate() {
                    let scrubbed = (Instant::now(), target.scrubbed_ago(index));
                    self.observe(volume, |observed| {
                        (observed.rounds.latest, observed.scrub_problem) = (None, None);
                        observed.scrubbed = target.follows_snapshots(index).then_some(scrubbed);
                    });
                }
            }
            Err(error @ Error::Differs(_)) => {
                error!(?volumes, %error, "the scrub has found a difference; recent backups from this host may have it too");
                self.observe(volumes, |observed| {
                    observed.rounds.mismatches += 1;
                    observed.awaits_repair = true;
                });
            }
            Err(_) => {}
        }
    }

    /// Without a scrub, a mismatch shows only in the round that repairs it.
    pub(super) fn record_repair(&self, volumes: &[String]) {
        error!(
            ?volumes,
            "repaired a damaged copy; recent backups from this host may have the damage"
        );
        self.observe(volumes, |observed| {
            if !observed.awaits_repair {
                observed.rounds.mismatches += 1;
            }
            observed.awaits_repair = false;
        });
    }

    /// Records how many bytes the initial copy of these volumes has received.
    pub(super) fn record_progress(&self, volumes: &[String], arrived: u64) {
        let mut states = locked(&self.states);
        states
            .iter_mut()
            .filter(|(name, _)| volumes.contains(name))
            .for_each(|(_, details)| details.arrived = arrived);
    }
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};

    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let state = ReplicationState {
            behind_ms: Some(5),
            arrived: 7,
            reason: "x".to_owned(),
            bytes: Some(3),
            verified_ms: None,
            rounds: RoundStats {
                latest: Some((RoundMethod::Snapshots, Millis(4))),
                mismatches: 6,
                is_unwritable: true,
            },
        };
        let all = HostVolumes([("db".to_owned(), state)].into());
        let bytes = encode(&all).unwrap();
        assert_eq!(bytes, [b't', 1, 1, 2, b'd', b'b', 1, 5, 7, 1, b'x']);
        let details = encode(&all.details()).unwrap();
        assert_eq!(details, [b'T', 1, 1, 2, b'd', b'b', 1, 3, 0]);
        let mut read = decode::<HostVolumes>(&bytes).unwrap();
        read.add_details(decode(&details).unwrap());
        let rounds = encode(&all.rounds()).unwrap();
        assert_eq!(rounds, [b'R', 1, 1, 2, b'd', b'b', 1, 1, 4, 6, 1]);
        read.add_rounds(&decode(&rounds).unwrap());
        assert_eq!(read, all);
    }
}
