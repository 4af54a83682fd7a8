//! The reason a slot is pending: a summary of all refusals in Swarm's wording, followed by details that Swarm omits,
//! such as the size of a shortage and why hosts are closed.

use std::collections::BTreeMap;
use std::fmt;

use crate::constraint::HARDWARE_PREFIX;
use crate::host::Closed;
use crate::refusal::{Refusal, RefusalKind};
use crate::request::HostPort;
use crate::units::{Bytes, cpus};

/// The maximum number of hosts, amounts, constraints or ports of one kind that a message lists.
pub const NAMED: usize = 5;

/// The reason a slot has no candidate. Each host is counted once, under the first check that it fails. The size does
/// not grow with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    pub counts: BTreeMap<RefusalKind, u32>,
    pub cpu: Option<Shortage>,
    pub memory: Option<Shortage>,
    /// For each generic resource, the number of hosts that have too little of it.
    pub generic: BTreeMap<String, u32>,
    /// The names and reasons of the first closed hosts in id order; at most [`NAMED`].
    pub closed: Vec<(String, Closed)>,
    /// For each constraint, the number of hosts on which it was the first to fail.
    pub constraints: BTreeMap<String, u32>,
    /// The host platforms (os/arch) that the image does not support.
    pub platforms: BTreeMap<String, u32>,
    pub plugins: BTreeMap<String, u32>,
    pub ports: BTreeMap<HostPort, u32>,
    pub limit: Option<u32>,
    /// For each volume, the number of hosts that have no in-sync copy.
    pub data: BTreeMap<String, u32>,
    /// The first hosts that are temporarily excluded for this slot; at most [`NAMED`].
    pub passed_over: Vec<String>,
}

/// The hosts that have too little of one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    pub wanted: u64,
    pub hosts: u32,
    /// Their free amounts, largest first; at most [`NAMED`].
    pub free: Vec<u64>,
}

impl Shortage {
    fn add(this: &mut Option<Self>, wanted: u64, free: u64) {
        let this = this.get_or_insert_default();
        this.wanted = wanted;
        this.hosts += 1;
        let position = this.free.partition_point(|other| *other >= free);
        this.free.insert(position, free);
        this.free.truncate(NAMED);
    }
}

impl Pending {
    /// Counts the refusal of one host. Former members are left out, because they accumulate as hosts are replaced.
    pub fn add(&mut self, host: &str, refusal: Refusal) {
        if matches!(refusal, Refusal::Closed(Closed::Left)) {
            return;
        }
        *self.counts.entry(refusal.kind()).or_insert(0) += 1;
        match refusal {
            Refusal::Closed(closed) => {
                if self.closed.len() < NAMED {
                    self.closed.push((host.to_owned(), closed));
                }
            }
            Refusal::Cpu { free_milli, wanted_milli } => {
                Shortage::add(&mut self.cpu, wanted_milli, free_milli);
            }
            Refusal::Memory { free_bytes, wanted_bytes } => {
                Shortage::add(&mut self.memory, wanted_bytes, free_bytes);
            }
            Refusal::Constraint { constraint } => {
                *self.constraints.entry(constraint).or_insert(0) += 1;
            }
            Refusal::Platform { os, arch } => {
                *self.platforms.entry(format!("{os}/{arch}")).or_insert(0) += 1;
            }
            Refusal::Generic { kind, wanted, .. } => {
                *self.generic.entry(format!("{wanted} {kind}")).or_insert(0) += 1
            }
            Refusal::Plugin(plugin) => *self.plugins.entry(plugin).or_insert(0) += 1,
            Refusal::HostPort(port) => *self.ports.entry(port).or_insert(0) += 1,
            Refusal::MaxPerNode { limit } => self.limit = Some(limit),
            Refusal::Data(volume) => *self.data.entry(volume).or_insert(0) += 1,
            Refusal::PassedOver => {
                if self.passed_over.len() < NAMED {
                    self.passed_over.push(host.to_owned());
                }
            }
            Refusal::Unknown => {}
        }
    }

    /// Returns the total number of hosts.
    pub fn hosts(&self) -> u32 {
        self.counts.values().sum()
    }

    /// Returns the details that Swarm omits, one string per kind of reason.
    fn details(&self) -> Vec<String> {
        let all = self.hosts();
        let mut details = Vec::new();
        if let Some(cpu) = &self.cpu {
            details.push(shortage(cpu, all, "CPUs", "", &cpus));
        }
        if let Some(memory) = &self.memory {
            let (name, unit) = Bytes(memory.wanted).unit();
            details.push(shortage(memory, all, name, name, &|free| Bytes(free).in_unit(unit)));
        }
        if !self.generic.is_empty() {
            details.push(list(&self.generic, |wanted, hosts| {
                format!("less than {wanted} is free on {hosts}")
            }));
        }
        if !self.constraints.is_empty() {
            details.push(list(&self.constraints, |constraint, hosts| {
                match constraint.strip_prefix(HARDWARE_PREFIX) {
                    Some(name) => format!("{name} is missing on {hosts}"),
                    None => format!("{constraint} fails on {hosts}"),
                }
            }));
        }
        if !self.platforms.is_empty() {
            details.push(list(&self.platforms, |platform, hosts| {
                format!("the image does not run on {platform} ({hosts})")
            }));
        }
        if !self.plugins.is_empty() {
            details.push(list(&self.plugins, |plugin, hosts| {
                format!("{plugin} is not installed on {hosts}")
            }));
        }
        if !self.ports.is_empty() {
            details.push(list(&self.ports, |port, hosts| format!("{port} is in use on {hosts}")));
        }
        if let Some(limit) = self.limit {
            let hosts = self.counts.get(&RefusalKind::MaxPerNode).copied().unwrap_or(0);
            let hold = if hosts == 1 { "runs" } else { "run" };
            details.push(format!("{} already {hold} the maximum of {limit}", nodes(hosts)));
        }
        if !self.closed.is_empty() {
            let listed = self.closed.iter().map(|(host, closed)| format!("{host} {closed}"));
            let total = self.counts.get(&RefusalKind::Closed).copied().unwrap_or(0);
            details.push(
                listed.collect::<Vec<_>>().join(", ") + &overflow_suffix(total, self.closed.len()),
            );
        }
        if !self.data.is_empty() {
            details.push(list(&self.data, |volume, hosts| {
                format!("volume {volume} is missing or out of date on {hosts}")
            }));
        }
        if !self.passed_over.is_empty() {
            let total = self.counts.get(&RefusalKind::PassedOver).copied().unwrap_or(0);
            let listed =
                self.passed_over.join(", ") + &overflow_suffix(total, self.passed_over.len());
            details.push(format!("recently declined or failed to start it: {listed}"));
        }
        details
    }
}

fn nodes(count: u32) -> String {
    format!("{count} {}", if count == 1 { "node" } else { "nodes" })
}

fn overflow_suffix(total: u32, listed: usize) -> String {
    let rest = (total as usize).saturating_sub(listed);
    if rest == 0 { String::new() } else { format!(" and {rest} more") }
}

fn list<K>(counts: &BTreeMap<K, u32>, line: impl Fn(&K, String) -> String) -> String {
    let listed = counts.iter().take(NAMED).map(|(key, count)| line(key, nodes(*count)));
    listed.collect::<Vec<_>>().join(", ")
        + &overflow_suffix(counts.len() as u32, counts.len().min(NAMED))
}

/// "no node has 2 GiB free: 3 have 1.2, 0.8, 0.1 GiB"
fn shortage(
    shortage: &Shortage,
    all: u32,
    wanted_unit: &str,
    free_unit: &str,
    text: &dyn Fn(u64) -> String,
) -> String {
    let wanted = text(shortage.wanted);
    let free: Vec<String> = shortage
        .free
        .iter()
        .map(|free| {
            let free = text(*free);
            // Rounding must not make a refusal look like a mistake.
            if free == wanted { format!("just under {free}") } else { free }
        })
        .collect();
    let listed = free.join(", ");
    let unit = if free_unit.is_empty() { String::new() } else { format!(" {free_unit}") };
    let (count, have) = (shortage.hosts, if shortage.hosts == 1 { "has" } else { "have" });
    let at_most = if free.len() < count as usize { "at most " } else { "" };
    if count == all {
        format!("no node has {wanted} {wanted_unit} free: {count} {have} {at_most}{listed}{unit}")
    } else {
        let nodes = nodes(count);
        format!("{nodes} {have} less than {wanted} {wanted_unit} free: {at_most}{listed}{unit}")
    }
}

impl fmt::Display for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.counts.is_empty() {
            return f.write_str("no suitable node: the view has no members");
        }
        f.write_str("no suitable node (")?;
        let mut counts: Vec<_> = self.counts.iter().collect();
        // Swarm lists the most frequent reason first.
        counts.sort_by_key(|(kind, count)| (u32::MAX - **count, **kind));
        for (position, (kind, count)) in counts.iter().enumerate() {
            f.write_str(if position == 0 { "" } else { "; " })?;
            write_count(f, **kind, **count)?;
        }
        f.write_str(")")?;
        for (position, detail) in self.details().iter().enumerate() {
            f.write_str(if position == 0 { ": " } else { "; " })?;
            f.write_str(detail)?;
        }
        Ok(())
    }
}

/// Writes one reason in the wording of swarmkit's filters (manager/scheduler/filter.go).
fn write_count(f: &mut fmt::Formatter<'_>, kind: RefusalKind, count: u32) -> fmt::Result {
    let nodes = nodes(count);
    match kind {
        RefusalKind::Closed => write!(f, "{nodes} not available for new tasks"),
        RefusalKind::Resources => write!(f, "insufficient resources on {nodes}"),
        RefusalKind::Constraint => write!(f, "scheduling constraints not satisfied on {nodes}"),
        RefusalKind::Platform => write!(f, "unsupported platform on {nodes}"),
        RefusalKind::Plugin => write!(f, "missing plugin on {nodes}"),
        RefusalKind::HostPort => write!(f, "host-mode port already in use on {nodes}"),
        RefusalKind::MaxPerNode => f.write_str("max replicas per node limit exceed"),
        RefusalKind::Data => write!(f, "volume data not available on {nodes}"),
        RefusalKind::PassedOver => write!(f, "temporarily excluded on {nodes}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn summarise<const N: usize>(refusals: [(&str, Refusal); N]) -> String {
        let mut pending = Pending::default();
        for (host, refusal) in refusals {
            pending.add(host, refusal);
        }
        pending.to_string()
    }

    fn memory(tenths: u64) -> Refusal {
        Refusal::Memory { free_bytes: GIB * tenths / 10, wanted_bytes: 2 * GIB }
    }

    fn constraint(text: &str) -> Refusal {
        Refusal::Constraint { constraint: text.to_owned() }
    }

    #[test]
    fn shortage_lists_free_amounts() {
        assert_eq!(
            summarise([("a", memory(8)), ("b", memory(12)), ("c", memory(1))]),
            "no suitable node (insufficient resources on 3 nodes): \
             no node has 2 GiB free: 3 have 1.2, 0.8, 0.1 GiB"
        );
        assert_eq!(
            summarise([("a", Refusal::Cpu { free_milli: 250, wanted_milli: 1500 })]),
            "no suitable node (insufficient resources on 1 node): \
             no node has 1.5 CPUs free: 1 has 0.25"
        );
        assert_eq!(
            summarise([("a", Refusal::Memory { free_bytes: 2 * GIB - 1, wanted_bytes: 2 * GIB })]),
            "no suitable node (insufficient resources on 1 node): \
             no node has 2 GiB free: 1 has just under 2 GiB"
        );
    }

    #[test]
    fn reasons_are_counted_and_the_most_frequent_comes_first() {
        assert_eq!(
            summarise([
                ("a", memory(8)),
                ("b", constraint("node.role==manager")),
                ("c", constraint("node.role==manager")),
                ("d", Refusal::Closed(Closed::Draining)),
            ]),
            "no suitable node (scheduling constraints not satisfied on 2 nodes; \
             1 node not available for new tasks; insufficient resources on 1 node): \
             1 node has less than 2 GiB free: 0.8 GiB; node.role==manager fails on 2 nodes; \
             d is draining"
        );
        assert_eq!(
            summarise([
                ("a", Refusal::MaxPerNode { limit: 1 }),
                ("b", Refusal::MaxPerNode { limit: 1 })
            ]),
            "no suitable node (max replicas per node limit exceed): 2 nodes already run the maximum of 1"
        );
        assert_eq!(
            summarise([("a", Refusal::Data("db".to_owned()))]),
            "no suitable node (volume data not available on 1 node): volume db is missing or out of date on 1 node"
        );
        let port = HostPort { protocol: crate::request::Protocol::Tcp, port: 80 };
        assert_eq!(
            summarise([("a", Refusal::HostPort(port))]),
            "no suitable node (host-mode port already in use on 1 node): 80/tcp is in use on 1 node"
        );
    }

    #[test]
    fn former_members_are_not_counted() {
        assert_eq!(
            summarise([("a", Refusal::Closed(Closed::Left)), ("b", Refusal::Closed(Closed::Down))]),
            summarise([("b", Refusal::Closed(Closed::Down))])
        );
    }

    #[test]
    fn a_message_does_not_grow_with_the_cluster() {
        let mut pending = Pending::default();
        for host in 0..5000 {
            pending.add(&host.to_string(), Refusal::Closed(Closed::Down));
            pending.add(&host.to_string(), memory(host % 20));
            pending.add(&host.to_string(), Refusal::PassedOver);
        }
        assert!(pending.to_string().len() < 600, "{pending}");
        assert!(pending.to_string().contains("at most 1.9, 1.9, 1.9, 1.9, 1.9 GiB"), "{pending}");
        assert!(pending.to_string().contains("and 4995 more"), "{pending}");
    }
}
