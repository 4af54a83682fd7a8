//! `shoal top`: live resource usage of hosts and services.
//!
//! Nodes report counters. The displayed rates are computed from two consecutive samples.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, bytes, cores, print_line};
use crate::service::FormatFlag;

/// Interval between refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Interval before the first screen. It is short, trading accuracy for a quick start.
const FIRST_INTERVAL: Duration = Duration::from_millis(700);
/// Usage, in percent of the limit, at which a replica counts as being at its limit.
const AT_LIMIT_PERCENT: u64 = 95;
/// A service without requests is idle below this many millicores per replica.
const IDLE_MILLICORES: u64 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Sort {
    #[default]
    Cpu,
    Memory,
    Requests,
    Name,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct TopFlags {
    /// Print one snapshot and exit; implied if the output is not a terminal
    #[arg(long)]
    once: bool,
    /// Sort services by this column
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
    #[command(flatten)]
    format: FormatFlag,
}

pub(crate) async fn run(client: &Client, flags: &TopFlags) -> Outcome {
    let mut before = client.get("/shoal/v1/load").await?;
    if flags.format.format == Format::Json {
        return output::json(&before);
    }
    let live = io::stdout().is_terminal() && !flags.once;
    let mut pause = FIRST_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let now = client.get("/shoal/v1/load").await?;
        let services = client.get("/services?status=true").await?;
        let screen = Screen::from_samples(&before, &now, &services);
        if live {
            // Move the cursor to the top left, and clear the screen.
            write!(io::stdout().lock(), "\x1b[H\x1b[J")
                .map_err(|e| Failure::from_output_error(&e))?;
        }
        let size = terminal_size::terminal_size().filter(|_| live);
        let size = size.map(|(width, height)| (usize::from(width.0), usize::from(height.0)));
        for line in screen.lines(flags.sort, size) {
            print_line(line)?;
        }
        if !live {
            return Ok(());
        }
        (before, pause) = (now, REFRESH_INTERVAL);
    }
}

/// Resource usage of one host.
#[derive(Clone, Debug, Default, PartialEq)]
struct HostUsage {
    name: String,
    /// CPU usage in millicores.
    used: u64,
    cores: u64,
    memory: (u64, u64),
    tasks: usize,
}

/// Resource usage of one service, across all hosts.
#[derive(Clone, Debug, Default, PartialEq)]
struct ServiceUsage {
    running: u64,
    desired: u64,
    /// CPU usage of all replicas, in millicores. The next field is that of the busiest replica.
    used: u64,
    max_used: u64,
    replicas: u64,
    limit: Option<u64>,
    memory: u64,
    /// Highest memory usage of a single replica, in bytes.
    max_memory: u64,
    memory_limit: Option<u64>,
    /// Requests per 100 seconds, or `None` if no host has received any.
    requests: Option<u64>,
    errors: u64,
    failed: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Screen {
    hosts: Vec<HostUsage>,
    services: BTreeMap<String, ServiceUsage>,
    unreported: Vec<(String, String)>,
}

fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

fn number(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or(0)
}

fn list<'v>(value: &'v Value, key: &str) -> impl Iterator<Item = &'v Value> {
    value[key].as_array().into_iter().flatten()
}

/// Returns a counter's rate per second over `ms` milliseconds. A counter that was reset yields 0.
fn rate(before: u64, now: u64, ms: u64) -> u64 {
    now.saturating_sub(before).saturating_mul(1_000) / ms.max(1)
}

impl Screen {
    fn from_samples(before: &Value, now: &Value, services: &Value) -> Self {
        let mut screen = Self::default();
        for service in services.as_array().into_iter().flatten() {
            let spec = &service["Spec"];
            let limits = &spec["TaskTemplate"]["Resources"]["Limits"];
            let limit = |name: &str| limits[name].as_u64().filter(|limit| *limit > 0);
            let known = ServiceUsage {
                running: number(&service["ServiceStatus"], "RunningTasks"),
                desired: number(&service["ServiceStatus"], "DesiredTasks"),
                limit: limit("NanoCPUs").map(|nano| nano / 1_000_000).filter(|milli| *milli > 0),
                memory_limit: limit("MemoryBytes"),
                ..ServiceUsage::default()
            };
            screen.services.insert(text(spec, "Name").to_owned(), known);
        }
        for host in list(now, "hosts") {
            let (name, load) = (text(host, "name"), &host["load"]);
            let earlier = list(before, "hosts").find(|host| text(host, "name") == name);
            let earlier = earlier.map_or(&Value::Null, |host| &host["load"]);
            screen.add_host(name, earlier, load);
        }
        for item in list(now, "silent") {
            screen.unreported.push((text(item, "name").to_owned(), text(item, "why").to_owned()));
        }
        screen
    }

    fn add_host(&mut self, name: &str, before: &Value, now: &Value) {
        let ms = number(now, "at_ms").saturating_sub(number(before, "at_ms"));
        let known = !before.is_null();
        // CPU microseconds per second, divided by 1000, are millicores.
        let used = |before: &Value, now: &Value| match known {
            true => rate(number(before, "cpu_us"), number(now, "cpu_us"), ms) / 1_000,
            false => 0,
        };
        self.hosts.push(HostUsage {
            name: name.to_owned(),
            used: used(before, now),
            cores: number(now, "cores"),
            memory: (number(now, "memory_bytes"), number(now, "memory_total")),
            tasks: list(now, "tasks").count(),
        });
        for task in list(now, "tasks") {
            let Some(service) = self.services.get_mut(text(task, "service")) else { continue };
            let same = |other: &&Value| {
                other["service"] == task["service"] && other["slot"] == task["slot"]
            };
            let earlier = list(before, "tasks").find(same);
            let milli = earlier.map_or(0, |earlier| used(earlier, task));
            service.used += milli;
            service.max_used = service.max_used.max(milli);
            service.replicas += 1;
            let memory = number(task, "memory_bytes");
            service.memory += memory;
            service.max_memory = service.max_memory.max(memory);
        }
        for requests in list(now, "requests") {
            let Some(service) = self.services.get_mut(text(requests, "service")) else { continue };
            let same = |other: &&Value| other["service"] == requests["service"];
            let earlier = list(before, "requests").find(same).unwrap_or(&Value::Null);
            let grew = |key| match known {
                true => rate(number(earlier, key), number(requests, key), ms.div_ceil(100)),
                false => 0,
            };
            *service.requests.get_or_insert(0) += grew("taken");
            service.errors += grew("errors");
        }
        for (name, failed) in now["failed"].as_object().into_iter().flatten() {
            if let Some(service) = self.services.get_mut(name) {
                service.failed += failed.as_u64().unwrap_or(0);
            }
        }
    }

    /// Renders the screen. With a terminal size (columns, rows), the host and service lists are truncated to fit.
    fn lines(&self, sort: Sort, size: Option<(usize, usize)>) -> Vec<String> {
        let rows: Vec<Vec<String>> = self.hosts.iter().map(HostUsage::row).collect();
        let mut hosts = output::lines(&["NODE", "CPU", "OF", "MEMORY", "OF", "TASKS"], &rows);
        let unreported = self
            .unreported
            .iter()
            .map(|(name, reason)| format!("{name} reports no metrics: {reason}"));
        hosts.extend(unreported);
        let mut services: Vec<(&String, &ServiceUsage)> = self.services.iter().collect();
        services.sort_by_key(|(_, service)| {
            std::cmp::Reverse(match sort {
                Sort::Cpu => service.used,
                Sort::Memory => service.memory,
                Sort::Requests => service.requests.unwrap_or(0),
                Sort::Name => 0,
            })
        });
        let rows: Vec<Vec<String>> = services.iter().map(|(name, item)| item.row(name)).collect();
        let headers =
            ["SERVICE", "REPLICAS", "CPU", "BUSIEST", "MEMORY", "REQUESTS/S", "ERRORS/S", "REMARK"];
        let mut services = output::lines(&headers, &rows);
        let mut end = Vec::new();
        if let Some((_, height)) = size {
            end = vec![String::new(), "every 2 s; press Ctrl-C to quit".to_owned()];
            // Reserve lines for the separator, the footer and the cursor.
            let left = height.saturating_sub(4).max(6);
            truncate(&mut hosts, (left / 2).max(left.saturating_sub(services.len())));
            truncate(&mut services, left - hosts.len());
        }
        let all = hosts.into_iter().chain([String::new()]).chain(services).chain(end);
        let width = size.map_or(usize::MAX, |(width, _)| width);
        all.map(|line| line.chars().take(width).collect()).collect()
    }
}

/// Truncates to `max` lines, the last of which gives the number of omitted lines.
fn truncate(lines: &mut Vec<String>, max: usize) {
    if lines.len() > max {
        let more = lines.len() + 1 - max;
        lines.truncate(max - 1);
        lines.push(format!("and {more} more"));
    }
}

fn percent(of: u64, all: u64) -> String {
    (of * 100).checked_div(all).map_or_else(|| "-".to_owned(), |share| format!("{share}%"))
}

impl HostUsage {
    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            percent(self.used, self.cores * 1_000),
            format!("{} cores", self.cores),
            percent(self.memory.0, self.memory.1),
            bytes(self.memory.1),
            self.tasks.to_string(),
        ]
    }
}

impl ServiceUsage {
    /// Returns the most important remark about the service.
    fn remark(&self) -> String {
        let full =
            |used: u64| self.limit.is_some_and(|limit| used * 100 >= limit * AT_LIMIT_PERCENT);
        let average = self.used / self.replicas.max(1);
        if self.failed > 0 {
            format!("{} failed in 10 minutes", self.failed)
        } else if self.running < self.desired {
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

    fn row(&self, name: &str) -> Vec<String> {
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
            bytes(self.memory),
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

    fn load(at_ms: u64, cpu_us: u64, taken: u64) -> Value {
        let task = |slot: &str, cpu_us: u64| json!({ "service": "web", "slot": slot, "cpu_us": cpu_us, "memory_bytes": 1024 });
        json!({ "hosts": [{ "name": "a", "load": {
            "at_ms": at_ms, "cores": 2, "cpu_us": cpu_us * 3, "memory_bytes": 1, "memory_total": 4,
            "tasks": [task("1", cpu_us), task("2", 5)],
            "requests": [{ "service": "web", "taken": taken, "errors": taken / 10 }],
            "failed": {},
        } }], "silent": [{ "name": "b", "why": "it sleeps" }] })
    }

    #[test]
    fn rates_are_computed_from_two_samples() {
        let services = json!([{
            "Spec": { "Name": "web", "TaskTemplate": { "Resources": { "Limits": { "NanoCPUs": 500_000_000 } } } },
            "ServiceStatus": { "RunningTasks": 2, "DesiredTasks": 2 },
        }]);
        let screen =
            Screen::from_samples(&load(1_000, 0, 0), &load(3_000, 1_000_000, 50), &services);
        let web = &screen.services["web"];
        assert_eq!((web.used, web.max_used, web.memory), (500, 500, 2048));
        assert_eq!((web.requests, web.errors), (Some(2_500), 250));
        assert_eq!(web.remark(), "one replica at its limit, others are not");
        assert_eq!(screen.hosts[0].row()[..4], ["a", "75%", "2 cores", "25%"]);
        assert_eq!(screen.unreported.len(), 1);
        let first = Screen::from_samples(&json!({}), &load(1_000, 9, 9), &services);
        assert_eq!((first.hosts[0].used, first.services["web"].requests), (0, Some(0)));
    }

    #[test]
    fn live_screen_fits_the_terminal() {
        let host = HostUsage { name: "a-host".to_owned(), ..HostUsage::default() };
        let service =
            |n: u64| (format!("s{n:03}"), ServiceUsage { used: n, ..ServiceUsage::default() });
        let screen = Screen {
            hosts: vec![host; 30],
            services: (0..300).map(service).collect(),
            unreported: Vec::new(),
        };
        for height in [10, 24, 50] {
            let lines = screen.lines(Sort::Cpu, Some((60, height)));
            assert_eq!(lines.len(), height - 1);
            assert!(lines.iter().all(|line| line.chars().count() <= 60));
            assert!(lines[0].starts_with("NODE") && lines[1].starts_with("a-host"));
            assert!(lines.iter().any(|line| line.starts_with("s299")), "the busiest: {lines:?}");
        }
        assert_eq!(screen.lines(Sort::Cpu, None).len(), 31 + 1 + 301);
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
