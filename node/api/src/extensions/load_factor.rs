//! `shoal plan --load 3x`: the replicas and hosts needed for a multiple of the current load.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_core::what_if::{NewHost, PlanChange, Snapshot, WhatIfPlan};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::scale::Metric;

use crate::state::Api;

/// Interval between the two usage samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of additional hosts to try.
const MAX_EXTRA_HOSTS: usize = 256;

/// Returns the current CPU usage per service name and the hosts' total capacity, both in millicores.
async fn measure_usage(api: &Api) -> (BTreeMap<String, u64>, u64) {
    let sample = || async {
        let loads = api.backend.loads(false).await;
        let known = loads.into_iter().filter_map(|(id, load)| Some((id, load.ok()?)));
        known.collect::<BTreeMap<_, _>>()
    };
    let before = sample().await;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let (mut used, mut capacity) = (BTreeMap::new(), 0);
    for (id, now) in sample().await {
        capacity += u64::from(now.cores) * 1_000;
        let Some(before) = before.get(&id) else { continue };
        let ms = now.at_ms.saturating_sub(before.at_ms).max(1);
        for task in &now.tasks {
            let earlier =
                before.tasks.iter().find(|t| t.service == task.service && t.slot == task.slot);
            let spent = earlier.map_or(0, |earlier| task.cpu_us.saturating_sub(earlier.cpu_us));
            // CPU microseconds per elapsed millisecond equal millicores.
            *used.entry(task.service.clone()).or_insert(0) += spent / ms;
        }
    }
    (used, capacity)
}

/// Returns the replica counts that autoscaled services would have at `factor` times their load, and notes on load that
/// scaling would not cover.
pub(crate) async fn changes(api: &Api, factor: f64) -> (Vec<PlanChange>, Vec<String>) {
    let (used, capacity) = measure_usage(api).await;
    let (mut changes, mut notes) = (Vec::new(), Vec::new());
    let mut all: u64 = used.values().sum();
    for service in api.backend.services().await {
        let Some(scale) = ServiceSpec::parse(&service.spec).ok().and_then(|spec| spec.scale) else {
            continue;
        };
        if service.desired == 0 || scale.metric != Metric::Cpu {
            notes.push(format!(
                "{} is unchanged: it is stopped or does not scale on CPU",
                service.name
            ));
            continue;
        }
        let now = used.get(&service.name).copied().unwrap_or(0);
        let load = (now as f64 * factor).ceil() as u64;
        all = all.saturating_sub(now).saturating_add(load);
        let needed = load.div_ceil(scale.target_load);
        if needed > u64::from(scale.max) {
            let (name, max) = (&service.name, scale.max);
            notes.push(format!("{name} would need {needed} replicas, but its maximum is {max}"));
        }
        let replicas = u64::from(scale.needed(load));
        changes.push(PlanChange::Scale { service: service.id, replicas });
    }
    if all > capacity {
        notes.push(format!(
            "this load needs {:.1} cores, but the hosts have {:.0}: the replicas would run slowly",
            all as f64 / 1e3,
            capacity as f64 / 1e3
        ));
    }
    (changes, notes)
}

/// Describes how many more hosts would leave no replica pending; `None` if none is pending.
pub(crate) fn hosts(
    snapshot: &Snapshot,
    changes: &[PlanChange],
    plan: &WhatIfPlan,
) -> Option<String> {
    if plan.is_fully_placed() {
        return None;
    }
    let further =
        snapshot.estimate_scale_out(changes, &NewHost::default(), MAX_EXTRA_HOSTS).ok()?;
    let hosts = match further.hosts {
        0 => {
            return Some(
                "more hosts like these would not help: see why each replica is pending".to_owned(),
            );
        }
        1 => "one more host".to_owned(),
        hosts => format!("{hosts} more hosts"),
    };
    let would = match further.still_pending {
        0 => "everything would run".to_owned(),
        left => {
            format!("{} more replicas would run, and {left} would stay pending", further.helped)
        }
    };
    Some(format!("with {hosts} like the existing ones, {would}"))
}
