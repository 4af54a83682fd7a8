//! Resource usage of hosts and services, and the tables that `shoal top` prints when it is not interactive.
//!
//! Nodes report counters. Rates are computed from two consecutive samples.

use std::collections::BTreeMap;

use clap::ValueEnum;
use shoal_model::units::format_size;
use shoal_wire::v1::{HostLoad, Load};

use crate::client::docker::Service;
use crate::output::{self, cores};

/// Usage, in percent of the limit, at which a replica counts as being at its limit.
const AT_LIMIT_PERCENT: u64 = 95;
/// A service without requests is idle below this many millicores per replica.
const IDLE_MILLICORES: u64 = 2;

const SERVICE_HEADERS: [&str; 8] =
    ["SERVICE", "REPLICAS", "CPU", "BUSIEST", "MEMORY", "REQUESTS/S", "ERRORS/S", "REMARK"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Sort {
    #[default]
    Cpu,
    Memory,
    Requests,
    Name,
}

/// Resource usage of one host.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct HostUsage {
    pub(super) name: String,
    /// CPU usage in millicores; `None` until there are two samples.
    pub(super) used: Option<u64>,
    pub(super) cores: u64,
    pub(super) memory: (u64, u64),
    pub(super) tasks: usize,
}

/// Resource usage of one service, across all hosts.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ServiceUsage {
    pub(super) running: u64,
    pub(super) desired: u64,
    /// A job that is complete or waits for its schedule lacks no replicas.
    pub(super) is_job: bool,
    /// CPU usage of all replicas, in millicores. The next field is that of the busiest replica.
    pub(super) used: u64,
    pub(super) max_used: u64,
    pub(super) replicas: u64,
    pub(super) limit: Option<u64>,
    pub(super) memory: u64,
    /// Highest memory usage of a single replica, in bytes.
    pub(super) max_memory: u64,
    pub(super) memory_limit: Option<u64>,
    /// Requests per 100 seconds, or `None` if no host has received any.
    pub(super) requests: Option<u64>,
    pub(super) errors: u64,
    pub(super) failed: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub(super) hosts: Vec<HostUsage>,
    pub(super) services: BTreeMap<String, ServiceUsage>,
    pub(super) unreported: Vec<(String, String)>,
}

/// Returns a counter's rate per second over `ms` milliseconds. A counter that was reset yields 0.
fn rate(before: u64, now: u64, ms: u64) -> u64 {
    now.saturating_sub(before).saturating_mul(1_000) / ms.max(1)
}

impl Usage {
    pub(super) fn from_samples(before: &Load, now: &Load, services: &[Service]) -> Self {
        let mut usage = Self::default();
        for service in services {
            let spec = service.fields();
            let limits = &spec.task_template.resources.limits;
            let positive = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0);
            let known = ServiceUsage {
                running: service.counts.running_tasks,
                desired: service.counts.desired_tasks,
                is_job: spec.mode.kind().is_job(),
                limit: positive(limits.nano_cpus / 1_000_000),
                memory_limit: positive(limits.memory_bytes),
                ..ServiceUsage::default()
            };
            usage.services.insert(spec.name, known);
        }
        for host in &now.hosts {
            let earlier =
                before.hosts.iter().find(|old| old.name == host.name).map(|old| &old.load);
            usage.add_host(host.name.clone().unwrap_or_default(), earlier, &host.load);
        }
        for host in &now.unresponsive {
            usage.unreported.push((host.name.clone().unwrap_or_default(), host.reason.clone()));
        }
        usage
    }

    fn add_host(&mut self, name: String, earlier: Option<&HostLoad>, now: &HostLoad) {
        // Without an earlier sample, all rates are 0.
        let before = earlier.unwrap_or(now);
        let ms = now.at_ms.saturating_sub(before.at_ms);
        // CPU microseconds per second, divided by 1000, are millicores.
        let millicores = |before, now| rate(before, now, ms) / 1_000;
        self.hosts.push(HostUsage {
            name,
            used: (ms > 0).then(|| millicores(before.cpu_us, now.cpu_us)),
            cores: now.cores.into(),
            memory: (now.memory_bytes, now.memory_total),
            tasks: now.tasks.len(),
        });
        for task in &now.tasks {
            let Some(service) = self.services.get_mut(&task.service) else { continue };
            let same = before
                .tasks
                .iter()
                .find(|old| old.service == task.service && old.slot == task.slot);
            let used = same.map_or(0, |earlier| millicores(earlier.cpu_us, task.cpu_us));
            service.used += used;
            service.max_used = service.max_used.max(used);
            service.replicas += 1;
            service.memory += task.memory_bytes;
            service.max_memory = service.max_memory.max(task.memory_bytes);
        }
        for requests in &now.requests {
            let Some(service) = self.services.get_mut(&requests.service) else { continue };
            let same = before.requests.iter().find(|old| old.service == requests.service);
            let (received, errors) = same.map_or((0, 0), |old| (old.received, old.errors));
            *service.requests.get_or_insert(0) +=
                rate(received, requests.received, ms.div_ceil(100));
            service.errors += rate(errors, requests.errors, ms.div_ceil(100));
        }
        for (name, failed) in &now.failed {
            self.services
                .entry(name.clone())
                .and_modify(|service| service.failed += u64::from(*failed));
        }
    }

    /// The services, highest usage first, and by name among equals.
    pub(super) fn sorted(&self, sort: Sort) -> Vec<(&String, &ServiceUsage)> {
        let mut services: Vec<_> = self.services.iter().collect();
        services.sort_by_key(|(_, service)| {
            std::cmp::Reverse(match sort {
                Sort::Cpu => service.used,
                Sort::Memory => service.memory,
                Sort::Requests => service.requests.unwrap_or(0),
                Sort::Name => 0,
            })
        });
        services
    }

    /// Renders the complete tables of hosts and services.
    pub(super) fn lines(&self, sort: Sort) -> Vec<String> {
        let rows: Vec<_> = self.hosts.iter().map(HostUsage::row).collect();
        let mut lines = output::lines(&["NODE", "CPU", "OF", "MEMORY", "OF", "TASKS"], &rows);
        let unreported = self.unreported.iter();
        lines.extend(
            unreported.map(|(name, reason)| format!("{name} reports no metrics: {reason}")),
        );
        lines.push(String::new());
        let rows: Vec<_> = self.sorted(sort).iter().map(|(name, item)| item.row(name)).collect();
        lines.extend(output::lines(&SERVICE_HEADERS, &rows));
        lines
    }
}

pub(super) fn percent(of: u64, all: u64) -> String {
    (of * 100).checked_div(all).map_or_else(|| "-".to_owned(), |share| format!("{share}%"))
}

impl HostUsage {
    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.used.map_or_else(|| "-".to_owned(), |used| percent(used, self.cores * 1_000)),
            format!("{} cores", self.cores),
            percent(self.memory.0, self.memory.1),
            format_size(self.memory.1),
            self.tasks.to_string(),
        ]
    }
}

impl ServiceUsage {
    /// Returns the most important remark about the service.
    pub(super) fn remark(&self) -> String {
        let full =
            |used: u64| self.limit.is_some_and(|limit| used * 100 >= limit * AT_LIMIT_PERCENT);
        let average = self.used / self.replicas.max(1);
        if self.failed > 0 {
            format!("{} failed in 10 minutes", self.failed)
        } else if self.running < self.desired && !self.is_job {
            "replicas missing".to_owned()
        } else if full(average) {
            "at its limit".to_owned()
        } else if full(self.max_used) {
            "one replica at its limit, others are not".to_owned()
        } else if self
            .memory_limit
            .is_some_and(|limit| self.max_memory * 100 >= limit * AT_LIMIT_PERCENT)
        {
            "at its memory limit".to_owned()
        } else if self.replicas > 0 && average < IDLE_MILLICORES && self.requests.unwrap_or(0) == 0
        {
            "idle".to_owned()
        } else {
            String::new()
        }
    }

    /// The cells under [`SERVICE_HEADERS`].
    pub(super) fn row(&self, name: &str) -> Vec<String> {
        let per_second =
            |hundredths: u64| format!("{}.{}", hundredths / 100, hundredths % 100 / 10);
        vec![
            name.to_owned(),
            format!("{}/{}", self.running, self.desired),
            cores(self.used),
            match self.limit {
                Some(limit) => format!("{} of {}", cores(self.max_used), cores(limit)),
                None => cores(self.max_used),
            },
            format_size(self.memory),
            self.requests.map_or_else(|| "-".to_owned(), per_second),
            self.requests.map_or_else(|| "-".to_owned(), |_| per_second(self.errors)),
            self.remark(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn load(at_ms: u64, cpu_us: u64, received: u64) -> Load {
        let task = |slot: &str, cpu_us: u64| json!({ "service": "web", "slot": slot, "cpu_us": cpu_us, "memory_bytes": 1024 });
        let load = json!({ "hosts": [{ "name": "a", "load": {
            "at_ms": at_ms, "cores": 2, "cpu_us": cpu_us * 3, "memory_bytes": 1, "memory_total": 4,
            "tasks": [task("1", cpu_us), task("2", 5)],
            "requests": [{ "service": "web", "received": received, "errors": received / 10 }],
            "failed": {},
        } }], "unresponsive": [{ "name": "b", "reason": "timed out" }] });
        crate::client::decode(load).unwrap()
    }

    #[test]
    fn rates_are_computed_from_two_samples() {
        let services: Vec<Service> = shoal_client::docker::parse(&json!([{
            "Spec": { "Name": "web", "TaskTemplate": { "Resources": { "Limits": { "NanoCPUs": 500_000_000 } } } },
            "ServiceStatus": { "RunningTasks": 2, "DesiredTasks": 2 },
        }]));
        let usage = Usage::from_samples(&load(1_000, 0, 0), &load(3_000, 1_000_000, 50), &services);
        let web = &usage.services["web"];
        assert_eq!((web.used, web.max_used, web.memory), (500, 500, 2048));
        assert_eq!((web.requests, web.errors), (Some(2_500), 250));
        assert_eq!(web.remark(), "one replica at its limit, others are not");
        assert_eq!(usage.hosts[0].row()[..4], ["a", "75%", "2 cores", "25%"]);
        assert_eq!(usage.unreported.len(), 1);
        let first = Usage::from_samples(&Load::default(), &load(1_000, 9, 9), &services);
        assert_eq!((first.hosts[0].used, first.services["web"].requests), (None, Some(0)));
    }

    #[test]
    fn a_snapshot_lists_every_host_and_service() {
        let service =
            |n: u64| (format!("s{n:03}"), ServiceUsage { used: n, ..ServiceUsage::default() });
        let usage = Usage {
            hosts: vec![HostUsage::default(); 30],
            services: (0..300).map(service).collect(),
            unreported: Vec::new(),
        };
        let lines = usage.lines(Sort::Cpu);
        assert_eq!(lines.len(), 31 + 1 + 301);
        assert_eq!(lines[32].split_whitespace().collect::<Vec<_>>(), SERVICE_HEADERS);
        assert!(lines[33].starts_with("s299"));
    }

    #[test]
    fn a_service_at_its_memory_limit_is_not_idle() {
        let item = ServiceUsage {
            replicas: 1,
            memory: 39,
            max_memory: 39,
            memory_limit: Some(40),
            ..ServiceUsage::default()
        };
        assert_eq!(item.remark(), "at its memory limit");
    }
}
