//! `shoal plan --load 3x`: what so many times the present load would need, in replicas and in hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use membership::id::NodeId;
use node::foresight::{Change, Foresight, NewHost, Snapshot};
use node::spec::ServiceSpec;
use node::spec::scale::Metric;

use crate::api::state::Api;
use crate::metrics::HostLoad;

/// Between two looks at what everything uses.
const LOOK: Duration = Duration::from_secs(2);
/// More hosts than this are not tried out.
const MOST_HOSTS: usize = 256;

/// What services use now, in thousandths of a core, by name; and what the hosts have.
async fn used(api: &Api) -> (BTreeMap<String, u64>, u64) {
    let looks = || async {
        let loads = api.backend.loads(false).await;
        let known = loads.into_iter().filter_map(|(id, load)| Some((id, load.ok()?)));
        known.collect::<BTreeMap<NodeId, HostLoad>>()
    };
    let before = looks().await;
    tokio::time::sleep(LOOK).await;
    let (mut used, mut there) = (BTreeMap::new(), 0);
    for (id, now) in looks().await {
        there += u64::from(now.cores) * 1_000;
        let Some(before) = before.get(&id) else { continue };
        let ms = now.at_ms.saturating_sub(before.at_ms).max(1);
        for task in &now.tasks {
            let earlier =
                before.tasks.iter().find(|t| t.service == task.service && t.slot == task.slot);
            let spent = earlier.map_or(0, |earlier| task.cpu_us.saturating_sub(earlier.cpu_us));
            // Microseconds in a millisecond are thousandths of a core.
            *used.entry(task.service.clone()).or_insert(0) += spent / ms;
        }
    }
    (used, there)
}

/// The replicas that services which follow their load would have with `factor` times as much of it, and what these would not do
/// about it.
pub(crate) async fn changes(api: &Api, factor: f64) -> (Vec<Change>, Vec<String>) {
    let (used, there) = used(api).await;
    let (mut changes, mut notes) = (Vec::new(), Vec::new());
    let mut all: u64 = used.values().sum();
    for service in api.backend.services().await {
        let Some(scale) = ServiceSpec::parse(&service.spec).ok().and_then(|spec| spec.scale) else {
            continue;
        };
        if service.desired == 0 || scale.metric != Metric::Cpu {
            notes.push(format!(
                "{} is left as it is: it is stopped, or does not scale by CPU",
                service.name
            ));
            continue;
        }
        let now = used.get(&service.name).copied().unwrap_or(0);
        let load = (now as f64 * factor).ceil() as u64;
        all = all.saturating_sub(now).saturating_add(load);
        let needed = load.div_ceil(scale.each);
        if needed > u64::from(scale.most) {
            let (name, most) = (&service.name, scale.most);
            notes.push(format!("{name} would need {needed} replicas, and may have {most}"));
        }
        let replicas = u64::from(scale.needed(load));
        changes.push(Change::Scale { service: service.id, replicas });
    }
    if all > there {
        notes.push(format!(
            "so much load takes {:.1} cores, and the hosts have {:.0}: the replicas would run, and be slow",
            all as f64 / 1e3,
            there as f64 / 1e3
        ));
    }
    (changes, notes)
}

/// How many more hosts it would take for nothing to wait, in words; nothing where nothing waits.
pub(crate) fn hosts(snapshot: &Snapshot, changes: &[Change], found: &Foresight) -> Option<String> {
    if found.is_whole() {
        return None;
    }
    let further = snapshot.further(changes, &NewHost::default(), MOST_HOSTS).ok()?;
    let hosts = match further.hosts {
        0 => {
            return Some(
                "more hosts like these would not help: see what each replica waits for".to_owned(),
            );
        }
        1 => "one more host".to_owned(),
        hosts => format!("{hosts} more hosts"),
    };
    let would = match further.left {
        0 => "everything would run".to_owned(),
        left => format!("{} more replicas would run, and {left} would wait", further.helped),
    };
    Some(format!("with {hosts} like those that are there {would}"))
}
