//! The standby copies of replicated volumes: their number according to the records, and the age of this host's.

use shoal_model::io::answers::WriterTermInfo;
use shoal_model::io::volume_status::{HostVolumes, RoundMethod};

use super::text::{Kind, Page};

pub(super) fn write(page: &mut Page, terms: &[WriterTermInfo], local: &HostVolumes) {
    let mut write = |name, help, value: &dyn Fn(&WriterTermInfo) -> Option<f64>| {
        let mut family = page.family(Kind::Gauge, name, help);
        for term in terms {
            if let Some(value) = value(term) {
                family.sample(&[("volume", &term.volume)], value);
            }
        }
    };
    write(
        "shoal_volume_copies_desired{volume}",
        "Standby copies that the volume's services ask for; 0 if no service mounts it, and until the cluster has had a second host.",
        &|term| Some(if term.awaits_second_host { 0.0 } else { term.desired_copies.into() }),
    );
    write(
        "shoal_volume_copies_usable{volume}",
        "Standby copies that are recorded as in sync, on hosts that are up.",
        &|term| Some(term.usable.len() as f64),
    );
    write(
        "shoal_volume_max_lag_seconds{volume}",
        "Lag beyond which a standby copy does not take over.",
        &|term| Some(term.policy.max_lag().0 as f64 / 1_000.0),
    );
    write(
        "shoal_volume_lag_seconds{volume}",
        "Age of the standby copy on this host; absent if it is incomplete or its age is unknown.",
        &|term| Some(local.0.get(&term.volume)?.behind_ms? as f64 / 1_000.0),
    );
    write(
        "shoal_volume_replication_problem{volume}",
        "1 if `shoal volume ls` shows a problem on this host.",
        &|term| Some((!local.0.get(&term.volume)?.reason.is_empty()).into()),
    );
    let latest = |term: &WriterTermInfo| local.0.get(&term.volume)?.rounds.latest;
    write(
        "shoal_volume_uses_snapshots{volume}",
        "On the writer: 1 if the latest round came from snapshots, 0 if from a scan.",
        &|term| Some((latest(term)?.0 == RoundMethod::Snapshots).into()),
    );
    write(
        "shoal_volume_freeze_seconds{volume}",
        "On the writer: how long the latest round froze the containers.",
        &|term| Some(latest(term)?.1.0 as f64 / 1_000.0),
    );
    let mut mismatches = page.family(
        Kind::Counter,
        "shoal_volume_scrub_mismatches_total{volume}",
        "How often the copy on this host differed from the writer's data.",
    );
    for term in terms {
        if let Some(state) = local.0.get(&term.volume) {
            mismatches.sample(&[("volume", &term.volume)], state.rounds.mismatches as f64);
        }
    }
}
