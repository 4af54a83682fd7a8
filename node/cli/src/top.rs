//! `shoal top`: what hosts and services use, live.
//!
//! Nodes tell counters; two looks at them make the rates that are shown.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, bytes, cores, say};
use crate::service::FormatFlag;

/// Between two pictures.
const PAUSE: Duration = Duration::from_secs(2);
/// Before the first one: a short look is better than a long wait.
const FIRST: Duration = Duration::from_millis(700);
/// A replica that uses so many percent of its limit is at it.
const FULL: u64 = 95;
/// A service that uses less, in thousandths of a core for each replica, and gets no requests, is idle.
const IDLE: u64 = 2;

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
    /// Print one picture and end; so it is too where the output is no terminal
    #[arg(long)]
    once: bool,
    /// What the services are sorted by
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
    let mut pause = FIRST;
    loop {
        tokio::time::sleep(pause).await;
        let now = client.get("/shoal/v1/load").await?;
        let services = client.get("/services?status=true").await?;
        let picture = Screen::of(&before, &now, &services);
        if live {
            // To the upper left corner, and everything below is new.
            write!(io::stdout().lock(), "\x1b[H\x1b[J").map_err(|e| Failure::of_output(&e))?;
        }
        let room = terminal_size::terminal_size().filter(|_| live);
        let room = room.map(|(width, height)| (usize::from(width.0), usize::from(height.0)));
        for line in picture.lines(flags.sort, room) {
            say(line)?;
        }
        if !live {
            return Ok(());
        }
        (before, pause) = (now, PAUSE);
    }
}

/// One host, in a line.
#[derive(Clone, Debug, Default, PartialEq)]
struct Host {
    name: String,
    /// In thousandths of a core.
    used: u64,
    cores: u64,
    memory: (u64, u64),
    tasks: usize,
}

/// One service, over all hosts.
#[derive(Clone, Debug, Default, PartialEq)]
struct Service {
    running: u64,
    desired: u64,
    /// In thousandths of a core: of all replicas, and of the one that uses most.
    used: u64,
    most: u64,
    replicas: u64,
    limit: Option<u64>,
    memory: u64,
    /// Of the replica that has most, and what one may have.
    most_memory: u64,
    memory_limit: Option<u64>,
    /// In a hundred seconds; `None` where no host has taken any.
    requests: Option<u64>,
    errors: u64,
    failed: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Screen {
    hosts: Vec<Host>,
    services: BTreeMap<String, Service>,
    silent: Vec<(String, String)>,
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

/// How much a counter grew in so many milliseconds, as so much in a second. One that begins anew says nothing.
fn rate(before: u64, now: u64, ms: u64) -> u64 {
    now.saturating_sub(before).saturating_mul(1_000) / ms.max(1)
}

impl Screen {
    fn of(before: &Value, now: &Value, services: &Value) -> Self {
        let mut picture = Self::default();
        for service in services.as_array().into_iter().flatten() {
            let spec = &service["Spec"];
            let limits = &spec["TaskTemplate"]["Resources"]["Limits"];
            let limit = |name: &str| limits[name].as_u64().filter(|limit| *limit > 0);
            let known = Service {
                running: number(&service["ServiceStatus"], "RunningTasks"),
                desired: number(&service["ServiceStatus"], "DesiredTasks"),
                limit: limit("NanoCPUs").map(|nano| nano / 1_000_000).filter(|milli| *milli > 0),
                memory_limit: limit("MemoryBytes"),
                ..Service::default()
            };
            picture.services.insert(text(spec, "Name").to_owned(), known);
        }
        for host in list(now, "hosts") {
            let (name, load) = (text(host, "name"), &host["load"]);
            let earlier = list(before, "hosts").find(|host| text(host, "name") == name);
            let earlier = earlier.map_or(&Value::Null, |host| &host["load"]);
            picture.take_in(name, earlier, load);
        }
        for one in list(now, "silent") {
            picture.silent.push((text(one, "name").to_owned(), text(one, "why").to_owned()));
        }
        picture
    }

    fn take_in(&mut self, name: &str, before: &Value, now: &Value) {
        let ms = number(now, "at_ms").saturating_sub(number(before, "at_ms"));
        let known = !before.is_null();
        // Microseconds in a second are thousandths of a thousandth of a core.
        let used = |before: &Value, now: &Value| match known {
            true => rate(number(before, "cpu_us"), number(now, "cpu_us"), ms) / 1_000,
            false => 0,
        };
        self.hosts.push(Host {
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
            service.most = service.most.max(milli);
            service.replicas += 1;
            let memory = number(task, "memory_bytes");
            service.memory += memory;
            service.most_memory = service.most_memory.max(memory);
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

    /// The whole picture, or what of it fits into so many columns and lines: of hosts and of services the first ones.
    fn lines(&self, sort: Sort, room: Option<(usize, usize)>) -> Vec<String> {
        let rows: Vec<Vec<String>> = self.hosts.iter().map(Host::row).collect();
        let mut hosts = output::lines(&["NODE", "CPU", "OF", "MEMORY", "OF", "TASKS"], &rows);
        let silent = self.silent.iter().map(|(name, why)| format!("{name} does not say: {why}"));
        hosts.extend(silent);
        let mut services: Vec<(&String, &Service)> = self.services.iter().collect();
        services.sort_by_key(|(_, service)| {
            std::cmp::Reverse(match sort {
                Sort::Cpu => service.used,
                Sort::Memory => service.memory,
                Sort::Requests => service.requests.unwrap_or(0),
                Sort::Name => 0,
            })
        });
        let rows: Vec<Vec<String>> = services.iter().map(|(name, one)| one.row(name)).collect();
        let headers =
            ["SERVICE", "REPLICAS", "CPU", "BUSIEST", "MEMORY", "REQUESTS/S", "ERRORS/S", "REMARK"];
        let mut services = output::lines(&headers, &rows);
        let mut end = Vec::new();
        if let Some((_, height)) = room {
            end = vec![String::new(), "every 2 s; Ctrl-C ends it".to_owned()];
            // Beside both lists: the line between them, the end, and the one where the cursor stays.
            let left = height.saturating_sub(4).max(6);
            cut(&mut hosts, (left / 2).max(left.saturating_sub(services.len())));
            cut(&mut services, left - hosts.len());
        }
        let all = hosts.into_iter().chain([String::new()]).chain(services).chain(end);
        let width = room.map_or(usize::MAX, |(width, _)| width);
        all.map(|line| line.chars().take(width).collect()).collect()
    }
}

/// Leaves so many lines, and says in the last one how many are missing.
fn cut(lines: &mut Vec<String>, most: usize) {
    if lines.len() > most {
        let more = lines.len() + 1 - most;
        lines.truncate(most - 1);
        lines.push(format!("and {more} more"));
    }
}

fn percent(of: u64, all: u64) -> String {
    (of * 100).checked_div(all).map_or_else(|| "-".to_owned(), |share| format!("{share}%"))
}

impl Host {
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

impl Service {
    /// What somebody should look at first.
    fn remark(&self) -> String {
        let full = |used: u64| self.limit.is_some_and(|limit| used * 100 >= limit * FULL);
        let average = self.used / self.replicas.max(1);
        if self.failed > 0 {
            format!("{} failed in 10 minutes", self.failed)
        } else if self.running < self.desired {
            "not whole".to_owned()
        } else if full(average) {
            "at its limit".to_owned()
        } else if full(self.most) {
            "one replica at its limit, others are not".to_owned()
        } else if self.memory_limit.is_some_and(|limit| self.most_memory * 100 >= limit * FULL) {
            "at its memory limit".to_owned()
        } else if self.replicas > 0 && average < IDLE && self.requests.unwrap_or(0) == 0 {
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
                Some(limit) => format!("{} of {}", cores(self.most), cores(limit)),
                None => cores(self.most),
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
    fn two_looks_make_a_picture() {
        let services = json!([{
            "Spec": { "Name": "web", "TaskTemplate": { "Resources": { "Limits": { "NanoCPUs": 500_000_000 } } } },
            "ServiceStatus": { "RunningTasks": 2, "DesiredTasks": 2 },
        }]);
        let picture = Screen::of(&load(1_000, 0, 0), &load(3_000, 1_000_000, 50), &services);
        let web = &picture.services["web"];
        assert_eq!((web.used, web.most, web.memory), (500, 500, 2048));
        assert_eq!((web.requests, web.errors), (Some(2_500), 250));
        assert_eq!(web.remark(), "one replica at its limit, others are not");
        assert_eq!(picture.hosts[0].row()[..4], ["a", "75%", "2 cores", "25%"]);
        assert_eq!(picture.silent.len(), 1);
        let first = Screen::of(&json!({}), &load(1_000, 9, 9), &services);
        assert_eq!((first.hosts[0].used, first.services["web"].requests), (0, Some(0)));
    }

    #[test]
    fn a_live_picture_fits_into_the_terminal() {
        let host = Host { name: "a-host".to_owned(), ..Host::default() };
        let service = |n: u64| (format!("s{n:03}"), Service { used: n, ..Service::default() });
        let picture = Screen {
            hosts: vec![host; 30],
            services: (0..300).map(service).collect(),
            silent: Vec::new(),
        };
        for height in [10, 24, 50] {
            let lines = picture.lines(Sort::Cpu, Some((60, height)));
            assert_eq!(lines.len(), height - 1);
            assert!(lines.iter().all(|line| line.chars().count() <= 60));
            assert!(lines[0].starts_with("NODE") && lines[1].starts_with("a-host"));
            assert!(lines.iter().any(|line| line.starts_with("s299")), "the busiest: {lines:?}");
        }
        assert_eq!(picture.lines(Sort::Cpu, None).len(), 31 + 1 + 301);
    }

    #[test]
    fn a_service_at_its_memory_limit_is_not_idle() {
        let one = Service {
            replicas: 1,
            memory: 39,
            most_memory: 39,
            memory_limit: Some(40),
            ..Service::default()
        };
        assert_eq!(one.remark(), "at its memory limit");
    }
}
