//! Renders what-if plans and placement explanations as JSON. Performs no IO.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::member::Resources;
use membership::time::Wall;
use node::io::answers::TaskInfo;
use node::slot::Slot;
use node::what_if::explanation::{HostExplanation, SlotExplanation, phase_name};
use node::what_if::{
    ClaimSnapshot, HostForecast, MoveKind, PredictedMove, ServiceForecast, Snapshot, WhatIfPlan,
};
use serde_json::{Value, json};

use crate::api::own::state_name;
use crate::rfc3339;

fn named(snapshot: &Names<'_>, node: NodeId) -> Value {
    json!({ "id": node.to_string(), "name": snapshot.name(node) })
}

/// Names of members and of hypothetical hosts.
struct Names<'p> {
    snapshot: &'p Snapshot,
    hypothetical: BTreeMap<NodeId, &'p str>,
}

impl<'p> Names<'p> {
    fn of(snapshot: &'p Snapshot) -> Self {
        Self { snapshot, hypothetical: BTreeMap::new() }
    }

    fn name(&self, node: NodeId) -> String {
        match self.hypothetical.get(&node) {
            Some(name) => (*name).to_owned(),
            None => self.snapshot.name(node),
        }
    }

    fn zone(&self, node: NodeId) -> &str {
        let host = self.snapshot.members.get(&node).and_then(|member| member.host.as_ref());
        host.map_or("", |host| host.zone.as_str())
    }
}

/// `web.3`, or `agent.NODE` for global services.
fn replica(names: &Names<'_>, service: &str, slot: Slot) -> String {
    match slot {
        Slot::Index(index) => format!("{service}.{index}"),
        Slot::Node(node) => format!("{service}.{}", names.name(node)),
    }
}

fn slot_value(slot: Slot) -> Value {
    match slot {
        Slot::Index(index) => json!(index),
        Slot::Node(node) => json!(node.to_string()),
    }
}

pub(crate) fn render_plan(snapshot: &Snapshot, plan: &WhatIfPlan, taken: Wall) -> Value {
    let mut names = Names::of(snapshot);
    for host in plan.hosts.iter().filter(|host| host.state.0.is_none()) {
        names.hypothetical.insert(host.id, &host.name);
    }
    let (pending, already) = plan.pending();
    json!({
        "supposed": plan.description,
        "summary": plan.summary(),
        "whole": plan.is_fully_placed(),
        "taken": rfc3339::from_wall(taken),
        "asked": named(&names, snapshot.me),
        "counts": {
            "replaced": plan.moves(MoveKind::Failover),
            "handed_over": plan.moves(MoveKind::StartFirst),
            "restarted": plan.moves(MoveKind::StopFirst),
            "started": plan.moves(MoveKind::Start),
            "stopped": plan.stops(),
            "evened": plan.moves(MoveKind::Rebalance),
            "pending": pending,
            "pending_already": already,
        },
        "quorum": { "alive": plan.quorum.0, "all": plan.quorum.1 },
        "services": plan.services.iter().map(|item| service(&names, plan, item)).collect::<Vec<_>>(),
        "hosts": plan.hosts.iter().map(host).collect::<Vec<_>>(),
        "notes": plan.notes,
    })
}

fn service(names: &Names<'_>, plan: &WhatIfPlan, item: &ServiceForecast) -> Value {
    let moves = |moves: &[PredictedMove]| -> Vec<Value> {
        moves.iter().map(|m| move_value(names, &item.name, m)).collect()
    };
    let [before, after, end] = &item.spread;
    json!({
        "id": item.id.to_string(),
        "name": item.name,
        "global": item.global,
        "wanted": { "before": item.desired.0, "after": item.desired.1 },
        "running": { "before": item.running.0, "after": item.running.1 },
        "moves": moves(&item.moves),
        "stops": item.stops.iter().map(|stop| json!({
            "replica": replica(names, &item.name, stop.slot),
            "slot": slot_value(stop.slot),
            "node": named(names, stop.node),
            "why": stop.why,
        })).collect::<Vec<_>>(),
        "pending": item.pending.iter().map(|waiting| json!({
            "replica": replica(names, &item.name, waiting.slot),
            "slot": slot_value(waiting.slot),
            "stays_on": waiting.stays_on.map(|node| named(names, node)),
            "already": waiting.already,
            "why": waiting.why,
        })).collect::<Vec<_>>(),
        "later": moves(&item.rebalancing),
        "spread": {
            "before": spread(names, plan, before),
            "after": spread(names, plan, after),
            "end": spread(names, plan, end),
        },
        "remarks": item.remarks,
    })
}

fn move_value(names: &Names<'_>, service: &str, item: &PredictedMove) -> Value {
    json!({
        "replica": replica(names, service, item.slot),
        "slot": slot_value(item.slot),
        "kind": item.kind.name(),
        "from": item.from.map(|node| named(names, node)),
        "to": named(names, item.to),
        "backups": item.backups.iter().map(|node| named(names, *node)).collect::<Vec<_>>(),
    })
}

/// Replica counts per host and per zone.
fn spread(names: &Names<'_>, plan: &WhatIfPlan, counts: &BTreeMap<NodeId, u32>) -> Value {
    let zone = |node: NodeId| {
        let host = plan.hosts.iter().find(|host| host.id == node);
        host.map_or_else(|| names.zone(node), |host| &host.zone).to_owned()
    };
    let mut zones: BTreeMap<String, u32> = BTreeMap::new();
    let mut hosts = Vec::new();
    for (node, count) in counts {
        *zones.entry(zone(*node)).or_insert(0) += count;
        let mut host = named(names, *node);
        host["replicas"] = json!(count);
        hosts.push(host);
    }
    json!({ "hosts": hosts, "zones": zones })
}

fn host(item: &HostForecast) -> Value {
    let [before, after, end] = &item.loads;
    json!({
        "id": item.id.to_string(),
        "name": item.name,
        "zone": item.zone,
        "state": {
            "before": item.state.0.map(state_name),
            "after": state_name(item.state.1),
        },
        "capacity": resources(item.capacity),
        "reserved": {
            "before": resources(before.reserved),
            "after": resources(after.reserved),
            "end": resources(end.reserved),
        },
        "replicas": { "before": before.tasks, "after": after.tasks, "end": end.tasks },
        "tight": item.tight,
    })
}

fn resources(resources: Resources) -> Value {
    json!(resources)
}

pub(crate) fn render_explanation(
    snapshot: &Snapshot,
    render_explanation: &SlotExplanation,
    task: Option<&TaskInfo>,
    taken: Wall,
) -> Value {
    let names = Names::of(snapshot);
    let mut value = render_summary(snapshot, render_explanation);
    value["service"] = json!({ "id": render_explanation.service.to_string(), "name": render_explanation.service_name });
    value["taken"] = json!(rfc3339::from_wall(taken));
    value["asked"] = named(&names, snapshot.me);
    value["holders"] =
        render_explanation.holders.iter().map(|item| holder_json(&names, item)).collect();
    value["hosts"] =
        render_explanation.hosts.iter().map(|item| host_explanation(&names, item)).collect();
    value["task"] = task.map_or(Value::Null, |task| {
        json!({
            "id": task.id().to_string(),
            "state": task.state().name(),
            "since": rfc3339::from_wall(task.status.since),
            "node": task.node.map(|node| named(&names, node)),
            "error": task.status.error.as_deref().or(task.status.pull_progress()),
        })
    });
    value["caveats"] = json!(snapshot.caveats);
    value
}

/// A one-line summary of a slot.
pub(crate) fn render_summary(snapshot: &Snapshot, why: &SlotExplanation) -> Value {
    let names = Names::of(snapshot);
    let holder = why.holders.first().filter(|holder| holder.live);
    let first = why.hosts.iter().find(|host| host.rank == Some(0));
    json!({
        "replica": replica(&names, &why.service_name, why.slot),
        "slot": slot_value(why.slot),
        "fate": why.outcome.name(),
        "text": why.text,
        "to": why.outcome.to().map(|node| named(&names, node)),
        "holder": holder.map(|holder| holder_json(&names, holder)),
        "first": first.map(|host| named(&names, host.node)),
    })
}

fn holder_json(names: &Names<'_>, item: &ClaimSnapshot) -> Value {
    json!({
        "node": named(names, item.node),
        "live": item.live,
        "epoch": item.epoch.0,
        "phase": phase_name(item.phase),
        "failures": item.failures,
        "task": item.task.to_string(),
        "created": rfc3339::from_wall(item.created),
        "since": rfc3339::from_wall(item.since),
        "error": item.error,
    })
}

fn host_explanation(names: &Names<'_>, item: &HostExplanation) -> Value {
    let metrics = item.details.as_ref();
    let refused = matches!(metrics.map(|f| &f.verdict), Some(placement::Verdict::Refused(_)));
    json!({
        "node": named(names, item.node),
        "zone": names.zone(item.node),
        "holds_it": item.is_owner,
        "rank": item.rank,
        "refused": refused,
        "reason": item.reason,
        "replicas": metrics.map(|f| f.replicas),
        "zone_replicas": metrics.map(|f| f.zone_replicas),
        "weight": metrics.map(|f| f.weight),
        "tasks": metrics.map(|f| f.tasks),
        "cpu_percent": metrics.and_then(|f| f.cpu_percent),
        "memory_percent": metrics.and_then(|f| f.memory_percent),
        "above_fair_share": metrics.map(|f| f.above_fair_share),
        "race_place": metrics.map(|f| f.race_place + 1),
    })
}
