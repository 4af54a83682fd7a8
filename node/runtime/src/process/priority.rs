//! Turns a task's priority into its processes' nice value and OOM score.

use rustix::process::{Pid, setpriority_pgrp};
use shoal_model::spec::sharing::{cpu_shares, oom_score};

/// The kernel's weight of a process with the nice value 0. Each step changes it by a quarter.
const DEFAULT_WEIGHT: i64 = 1024;

/// A node without the privilege to favour a process leaves it as it is.
pub(super) fn apply(leader: u32, priority: i32) {
    let Some(group) = Pid::from_raw(leader.cast_signed()).filter(|_| priority != 0) else { return };
    let niced = setpriority_pgrp(Some(group), nice_value(priority)).map_err(std::io::Error::from);
    let scored =
        std::fs::write(format!("/proc/{leader}/oom_score_adj"), oom_score(priority).to_string());
    if let Err(error) = niced.and(scored) {
        tracing::debug!(%error, priority, "cannot apply a priority to a process");
    }
}

/// The value whose weight is nearest to a container's CPU shares.
fn nice_value(priority: i32) -> i32 {
    let weight = |nice: i32| DEFAULT_WEIGHT as f64 / 1.25_f64.powi(nice);
    (-20..=19).min_by_key(|nice| (weight(*nice) as i64).abs_diff(cpu_shares(priority))).unwrap_or(0)
}
