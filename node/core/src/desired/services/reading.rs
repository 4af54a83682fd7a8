//! Combines the three records of a service, which are written independently and may come from concurrent updates.

use membership::id::ServiceId;
use membership::record::Record;
use membership::time::Wall;

use super::{ScaleBody, Service, ServiceBody};
use crate::desired::rollout::Rollout;
use crate::desired::stored::read_noop_update;

pub(super) fn read_service(
    id: ServiceId,
    record: &Record,
    body: &[u8],
    scale: Option<&Record>,
    rollout: Option<&Record>,
) -> Option<Service> {
    let body: ServiceBody = serde_json::from_slice(body).ok()?;
    let chosen = scale.and_then(|record| {
        let body: ScaleBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
        Some((body, Wall(record.stamp.ms)))
    });
    let replicas = chosen.as_ref().map(|(scale, _)| scale.replicas);
    let mut service = Service::of(id, body, replicas);
    if let (Ok(spec), Some((scale, _))) = (&mut service.spec, &chosen) {
        spec.gaps = scale.gaps.clone();
    }
    let scaled = chosen.and_then(|(scale, when)| Some((scale.reason?, when)));
    let rollout = rollout.and_then(|r| r.body.as_deref());
    let template = service.spec.as_ref().ok().map(|spec| spec.template.0);
    let noop = rollout.and_then(|bytes| read_noop_update(bytes, template));
    let noop_update = noop.and_then(|noop| noop.noop_update);
    let rollout = rollout.and_then(|bytes| serde_json::from_slice::<Rollout>(bytes).ok());
    let is_repeated = noop.is_some_and(|noop| noop.repeats(template, record.stamp));
    let is_rollout_lost = rollout.is_none() && noop.is_some() && !is_repeated;
    let rollout = rollout
        // A coordinator that had not seen this spec yet may have written a rollout for the previous one. Clients would
        // display it and wait for it forever.
        .filter(|rollout| template == Some(rollout.template));
    // A job's ticks do not change its version, or they would make concurrent updates fail.
    let scale = if service.body.job.is_none() { scale } else { None };
    let stamp = record
        .stamp
        .max(scale.map(|r| r.stamp).unwrap_or_default())
        .max(noop_update.unwrap_or_default());
    let paused = match &rollout {
        Some(rollout) => rollout.state.is_paused().then_some(rollout.template),
        None => noop.and_then(|noop| noop.paused).filter(|paused| template == Some(*paused)),
    };
    Some(Service {
        stamp,
        noop_update,
        is_repeated,
        is_rollout_lost,
        paused,
        rollout,
        scaled,
        ..service
    })
}
