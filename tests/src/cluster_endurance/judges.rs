//! Judges what the clients have seen during a step. All times are since 1970.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::clock;
use super::schedule::DATABASES;
use crate::wait::secs;

/// The job runs every minute, and a busy machine or a fault may cost one run.
const MAX_JOB_GAP: Duration = secs(170);

/// The harm that a step may do. The default is none.
#[derive(Clone, Debug, Default)]
pub(super) struct Tolerance {
    /// Whether the step is a fault, which may cause alerts and repeat a job.
    pub is_fault: bool,
    /// The period in which requests may fail.
    pub failing: Range<Duration>,
    /// The number of other failed requests. A connection does not follow the floating address to another host.
    pub broken_connections: usize,
    /// The period whose transactions each database may lose.
    pub losing: [Range<Duration>; DATABASES],
    /// Whether each database may get a new container.
    pub may_restart: [bool; DATABASES],
}

pub(super) fn judge_requests(errors: &[(Duration, String)], tolerance: &Tolerance) -> Result<()> {
    let unexcused = errors.iter().filter(|(time, _)| !tolerance.failing.contains(time));
    let unexcused =
        Vec::from_iter(unexcused.map(|(time, text)| format!("{} {text}", clock(*time))));
    ensure!(
        unexcused.len() <= tolerance.broken_connections,
        "{} requests failed, beginning with {:?}",
        unexcused.len(),
        &unexcused[..unexcused.len().min(8)]
    );
    Ok(())
}

pub(super) fn judge_losses(missing: &BTreeSet<Duration>, losing: &Range<Duration>) -> Result<()> {
    let unexcused = Vec::from_iter(missing.iter().filter(|time| !losing.contains(*time)));
    if let (Some(first), Some(last)) = (unexcused.first(), unexcused.last()) {
        let (count, first, last) = (unexcused.len(), clock(**first), clock(**last));
        anyhow::bail!("{count} acknowledged commits from {first} to {last} are lost");
    }
    Ok(())
}

/// Each writer is the times of its first and last commit. Overlaps that ended before `since` have been judged already.
pub(super) fn judge_writers(
    mut writers: Vec<(Duration, Duration)>,
    since: Duration,
    may_restart: bool,
) -> Result<()> {
    writers.retain(|(_, last)| *last >= since);
    writers.sort();
    for ((_, last), (first, _)) in writers.iter().zip(writers.iter().skip(1)) {
        let (end, start) = (clock(*last), clock(*first));
        ensure!(last < first, "two writers: one began at {start}, and another wrote until {end}");
        ensure!(may_restart, "the database was restarted at {start}");
    }
    Ok(())
}

/// Judges the starts of a job that is scheduled for every minute.
pub(super) fn judge_job(runs: &[Duration], period: Range<Duration>, is_fault: bool) -> Result<()> {
    for (earlier, run) in runs.iter().zip(runs.iter().skip(1)) {
        if period.contains(run) {
            let times = format!("at {} and at {}", clock(*earlier), clock(*run));
            let is_repeat = earlier.as_secs() / 60 == run.as_secs() / 60;
            ensure!(is_fault || !is_repeat, "the job ran twice, {times}");
            ensure!(run.saturating_sub(*earlier) <= MAX_JOB_GAP, "the job ran only {times}");
        }
    }
    let last = runs.last().copied().unwrap_or_default();
    ensure!(last + MAX_JOB_GAP >= period.end, "the job has not run since {}", clock(last));
    Ok(())
}

/// The number and the total size of conflict copies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ConflictCopies {
    pub count: u64,
    pub bytes: u64,
}

/// A file system needs more space than the files have bytes, so the announced size only has to be of the right order.
pub(super) fn judge_conflict_copies(
    on_disk: ConflictCopies,
    announced: ConflictCopies,
) -> Result<()> {
    let overhead = on_disk.count << 20;
    ensure!(
        announced.count == on_disk.count && on_disk.bytes <= 2 * announced.bytes + overhead,
        "the disks have {on_disk:?}, but the status announces {announced:?}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_may_fail_only_within_the_tolerance() {
        let errors = [(secs(5), String::new()), (secs(50), String::new())];
        let judge = |end, broken_connections| {
            let failing = secs(0)..secs(end);
            judge_requests(
                &errors,
                &Tolerance { failing, broken_connections, ..Tolerance::default() },
            )
        };
        assert!(judge(60, 0).is_ok() && judge(10, 1).is_ok());
        assert!(judge(10, 0).is_err() && judge(0, 1).is_err());
    }

    #[test]
    fn commits_may_be_lost_only_around_a_fault() {
        let missing = BTreeSet::from([secs(10), secs(20)]);
        assert!(judge_losses(&missing, &(secs(10)..secs(21))).is_ok());
        for losing in [Range::default(), secs(11)..secs(30), secs(0)..secs(15)] {
            assert!(judge_losses(&missing, &losing).is_err(), "{losing:?}");
        }
    }

    #[test]
    fn writers_must_not_overlap_or_change_without_cause() {
        let judge = |end, since, may_restart| {
            judge_writers(
                vec![(secs(20), secs(40)), (secs(0), secs(end))],
                secs(since),
                may_restart,
            )
        };
        assert!(judge(19, 5, true).is_ok() && judge(21, 30, false).is_ok());
        assert!(judge(21, 5, true).is_err() && judge(50, 5, true).is_err());
        assert!(judge(19, 5, false).is_err());
    }

    #[test]
    fn a_job_must_not_repeat_pause_or_stop() {
        let judge = |runs: [u64; 3], end, is_fault| {
            judge_job(&runs.map(secs), secs(100)..secs(end), is_fault).is_ok()
        };
        assert!(judge([61, 122, 181], 200, false) && judge([61, 122, 130], 200, true));
        assert!(!judge([61, 122, 130], 200, false));
        assert!(!judge([61, 122, 301], 310, true));
        assert!(!judge([61, 122, 181], 400, true));
    }

    #[test]
    fn conflict_copies_must_be_announced_with_their_size() {
        let copies = |count, mebibytes: u64| ConflictCopies { count, bytes: mebibytes << 20 };
        assert!(judge_conflict_copies(copies(2, 100), copies(2, 90)).is_ok());
        assert!(judge_conflict_copies(copies(2, 100), copies(1, 90)).is_err());
        assert!(judge_conflict_copies(copies(2, 1100), copies(2, 90)).is_err());
    }
}
