//! Turns a task's priority into its container's CPU weight and OOM score.

use std::sync::LazyLock;

use bollard::models::HostConfig;
use shoal_model::spec::sharing::{cpu_shares, oom_score};

const CAP_SYS_RESOURCE: u64 = 1 << 24;

/// An engine inside a container or a user namespace usually may not lower OOM scores, and then fails to start the container.
static MAY_LOWER_SCORE: LazyLock<bool> = LazyLock::new(|| {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    may_lower_score(&read("/proc/1/status"), &read("/proc/self/uid_map"))
});

pub(super) fn apply(config: &mut HostConfig, priority: i32) {
    if priority != 0 {
        config.cpu_shares = Some(cpu_shares(priority));
    }
    if priority < 0 || priority > 0 && *MAY_LOWER_SCORE {
        config.oom_score_adj.get_or_insert(oom_score(priority));
    }
}

fn may_lower_score(status: &str, uid_map: &str) -> bool {
    let bounding = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bounding = bounding.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    bounding.is_some_and(|set| set & CAP_SYS_RESOURCE != 0)
        && uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_lowered_only_with_the_capability_and_outside_user_namespaces() {
        let (all, host) = ("Name:\tinit\nCapBnd:\t000001ffffffffff\n", "  0  0 4294967295\n");
        assert!(may_lower_score(all, host));
        assert!(!may_lower_score(all, "  0  100000  65536\n"));
        assert!(!may_lower_score("CapBnd:\t000001fffeffffff\n", host));
        assert!(!may_lower_score("", host));
    }
}
