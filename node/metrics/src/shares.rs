//! The reservations of namespaces, against their quotas and fair shares.

use membership::member::Resources;
use shoal_model::io::status::NamespaceUsage;

use super::text::{Kind, Page};

pub(super) fn write(page: &mut Page, namespaces: &[NamespaceUsage]) {
    let mut write = |name, help, amount: fn(Resources) -> f64| {
        let mut family = page.family(Kind::Gauge, name, help);
        for NamespaceUsage { name, share, desired, owed, running } in namespaces {
            let quota =
                Resources { cpu_milli: share.max_cpu_milli, memory_bytes: share.max_memory_bytes };
            let quota = if amount(quota) > 0.0 { Some(("quota", quota)) } else { None };
            for (state, resources) in
                [("desired", *desired), ("owed", *owed), ("running", *running)]
                    .into_iter()
                    .chain(quota)
            {
                family.sample(&[("namespace", name), ("state", state)], amount(resources));
            }
        }
    };
    write(
        "shoal_namespace_cpu_cores{namespace,state}",
        "The CPU reservations that are `desired`, `owed` and `running`, and the `quota`.",
        |resources| resources.cpu_milli as f64 / 1_000.0,
    );
    write(
        "shoal_namespace_memory_bytes{namespace,state}",
        "The memory reservations that are `desired`, `owed` and `running`, and the `quota`.",
        |resources| resources.memory_bytes as f64,
    );
}
