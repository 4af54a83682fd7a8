//! What containers use, read from their control groups, of version 1 or 2.
//!
//! Where the groups are, the first process of a container tells, whose number the engine knows. Both are asked once.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use axum::body::Body;
use http_body_util::{BodyExt, Limited};
use hyper::Request;
use hyper::header::HOST;
use serde_json::Value;

use crate::engine_http;

/// The control groups of each container that was asked for, by its id.
static KNOWN: Mutex<BTreeMap<String, Groups>> = Mutex::new(BTreeMap::new());
/// So many are remembered before all are asked for anew.
const REMEMBERED: usize = 4096;
const MAX_ANSWER_BYTES: usize = 1024 * 1024;

const MOUNTED: &str = "/sys/fs/cgroup";

/// Linux counts a process's time in hundredths of a second for everybody.
pub(super) const TICKS: f64 = 100.0;

/// What a container has used and uses.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub(super) cpu_seconds: f64,
    /// Without files that the kernel keeps and would give up first.
    pub(super) memory_bytes: u64,
}

/// The folders of a process's control groups: where processor time is counted, and where memory is.
#[derive(Debug, PartialEq, Eq)]
enum Groups {
    One(PathBuf),
    Two { cpu: PathBuf, memory: PathBuf },
}

/// Of a container; `None` when it is gone.
pub(super) async fn of(engine: &Path, container: &str) -> Option<Usage> {
    look(engine, container, read).await
}

/// Where its processor time is counted, to be read every other second.
pub(super) async fn meter_of(engine: &Path, container: &str) -> Option<Meter> {
    look(engine, container, Meter::open).await
}

async fn look<T>(engine: &Path, container: &str, read: impl Fn(&Groups) -> Option<T>) -> Option<T> {
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(found) = known().get(container).and_then(&read) {
        return Some(found);
    }
    let groups = groups_of(first_process(engine, container).await?, container)?;
    let found = read(&groups);
    let mut all = known();
    if all.len() >= REMEMBERED {
        all.clear();
    }
    all.insert(container.to_owned(), groups);
    found
}

/// Of a process, with the time of its children that have ended.
pub(super) fn of_process(pid: u32) -> Option<Usage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // After the name, which may hold anything, in brackets; the state is the third field.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let ticks: u64 = (14..=17).filter_map(field).sum();
    let memory_bytes = field(24)? * page_bytes();
    Some(Usage { cpu_seconds: ticks as f64 / TICKS, memory_bytes })
}

pub(super) fn page_bytes() -> u64 {
    let size = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE);
    size.ok().flatten().and_then(|size| u64::try_from(size).ok()).unwrap_or(4096)
}

/// Another process may have got the number since. The groups of a container have its id in their names, so they are nobody else's.
fn groups_of(pid: u32, container: &str) -> Option<Groups> {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let groups = Some(groups).filter(|groups| groups.contains(container))?;
    found(Path::new(MOUNTED), &groups, container)
}

async fn first_process(engine: &Path, container: &str) -> Option<u32> {
    let request = Request::get(format!("/containers/{container}/json")).header(HOST, "docker");
    let answer = engine_http::ask(engine, request.body(Body::empty()).ok()?).await.ok()?;
    let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES).collect().await.ok()?;
    let found: Value = serde_json::from_slice(&body.to_bytes()).ok()?;
    u32::try_from(found["State"]["Pid"].as_u64()?).ok().filter(|pid| *pid != 0)
}

fn found(mounted: &Path, groups: &str, container: &str) -> Option<Groups> {
    let below = |folder: &str, path: &str| {
        let path = copies::container_group(path, |part| part.contains(container));
        mounted.join(folder).join(path.trim_start_matches('/'))
    };
    let line = |wanted: &str| {
        groups.lines().find_map(|line| {
            let (_, rest) = line.split_once(':')?;
            let (names, path) = rest.split_once(':')?;
            names.split(',').any(|name| name == wanted).then(|| below(names, path))
        })
    };
    match (line("cpuacct"), line("memory")) {
        (Some(cpu), Some(memory)) => Some(Groups::Two { cpu, memory }),
        _ => line("").map(Groups::One),
    }
}

/// A file that counts processor time, open from one look to the next: opening it takes several times as long as reading it.
#[derive(Debug)]
pub(super) struct Meter {
    file: File,
    /// The line that counts, and how many parts of a microsecond it counts in.
    line: Option<&'static str>,
    parts: u64,
}

impl Meter {
    fn open(groups: &Groups) -> Option<Self> {
        let (file, line, parts) = match groups {
            Groups::One(group) => (group.join("cpu.stat"), Some("usage_usec"), 1),
            Groups::Two { cpu, .. } => (cpu.join("cpuacct.usage"), None, 1_000),
        };
        Some(Self { file: File::open(file).ok()?, line, parts })
    }

    /// In microseconds; `None` when the group is gone.
    pub(super) fn read(&self) -> Option<u64> {
        // The line that counts is among the first.
        let mut start = [0; 256];
        let len = self.file.read_at(&mut start, 0).ok()?;
        let text = str::from_utf8(&start[..len]).ok()?;
        let number = match self.line {
            Some(name) => value_of(text, name)?,
            None => text.trim().parse().ok()?,
        };
        Some(number / self.parts)
    }
}

fn number(path: PathBuf) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn value_of(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.parse().ok()
}

fn read(groups: &Groups) -> Option<Usage> {
    let among = |path: PathBuf, name| value_of(&std::fs::read_to_string(path).ok()?, name);
    let (used, files) = match groups {
        Groups::One(group) => (
            number(group.join("memory.current"))?,
            among(group.join("memory.stat"), "inactive_file"),
        ),
        Groups::Two { memory, .. } => (
            number(memory.join("memory.usage_in_bytes"))?,
            among(memory.join("memory.stat"), "total_inactive_file"),
        ),
    };
    let memory_bytes = used.saturating_sub(files.unwrap_or(0));
    let cpu_seconds = Meter::open(groups)?.read()? as f64 / 1e6;
    Some(Usage { cpu_seconds, memory_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(folder: &Path, files: &[(&str, &str)]) {
        std::fs::create_dir_all(folder).unwrap();
        for (name, text) in files {
            std::fs::write(folder.join(name), text).unwrap();
        }
    }

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let root = tempfile::tempdir().unwrap();
        let one = root.path().join("system.slice/docker-1a.scope");
        write(
            &one,
            &[
                ("cpu.stat", "usage_usec 2500000\nuser_usec 1\n"),
                ("memory.current", "9000\n"),
                ("memory.stat", "anon 1\ninactive_file 2000\n"),
            ],
        );
        let groups = found(root.path(), "0::/system.slice/docker-1a.scope\n", "1a").unwrap();
        let inner = found(root.path(), "0::/system.slice/docker-1a.scope/init.scope\n", "1a");
        assert_eq!(inner.as_ref(), Some(&groups), "a child group holds only a part");
        assert_eq!(read(&groups), Some(Usage { cpu_seconds: 2.5, memory_bytes: 7000 }));

        write(&root.path().join("cpu,cpuacct/docker/1a"), &[("cpuacct.usage", "1500000000\n")]);
        write(
            &root.path().join("memory/docker/1a"),
            &[("memory.usage_in_bytes", "500\n"), ("memory.stat", "total_inactive_file 100\n")],
        );
        let lines = "5:memory:/docker/1a\n4:cpu,cpuacct:/docker/1a\n0::/docker/1a\n";
        let groups = found(root.path(), lines, "1a").unwrap();
        assert_eq!(read(&groups), Some(Usage { cpu_seconds: 1.5, memory_bytes: 400 }));
        assert_eq!(found(root.path(), "nothing", "1a"), None);
    }
}
