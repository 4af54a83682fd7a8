//! Reads container resource usage from cgroups, v1 or v2.
//!
//! A container's cgroups are found through its init process, whose pid the engine reports. The result is cached.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use hyper::Method;
use procfs::process::Process;
use procfs::{ProcessCGroup, page_size, ticks_per_second};
use shoal_engine::DockerClient;
use shoal_system::lock::locked;

/// Cached cgroup paths, by container id.
static CGROUP_CACHE: Mutex<BTreeMap<String, Cgroups>> = Mutex::new(BTreeMap::new());
/// The cache is cleared when it reaches this size.
const MAX_CACHED: usize = 4096;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// A container's accumulated CPU time and current memory usage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub(super) cpu_seconds: f64,
    /// Excludes inactive page cache, which the kernel reclaims first.
    pub(super) memory_bytes: u64,
}

/// The cgroup directories that account for a process's CPU time and memory.
#[derive(Debug, PartialEq, Eq)]
enum Cgroups {
    Unified(PathBuf),
    Legacy { cpu: PathBuf, memory: PathBuf },
}

/// A container's usage; `None` if it is gone.
pub(super) async fn of(engine: &DockerClient, container: &str) -> Option<Usage> {
    with_cgroups(engine, container, read).await
}

/// A container's usage, if it can be read without asking the engine.
pub(super) fn of_known(container: &str) -> Option<Usage> {
    locked(&CGROUP_CACHE).get(container).and_then(read)
}

/// Opens a container's CPU time counter, which is read every two seconds.
pub(super) async fn meter_of(engine: &DockerClient, container: &str) -> Option<CpuCounter> {
    with_cgroups(engine, container, CpuCounter::open).await
}

async fn with_cgroups<T>(
    engine: &DockerClient,
    container: &str,
    read: impl Fn(&Cgroups) -> Option<T>,
) -> Option<T> {
    let cache = || locked(&CGROUP_CACHE);
    if let Some(found) = cache().get(container).and_then(&read) {
        return Some(found);
    }
    let groups = groups_of(init_pid(engine, container).await?, container)?;
    let found = read(&groups);
    let mut all = cache();
    if all.len() >= MAX_CACHED {
        all.clear();
    }
    all.insert(container.to_owned(), groups);
    found
}

/// A process's usage, including the CPU time of its exited children.
pub(super) fn of_process(pid: u32) -> Option<Usage> {
    let stat = Process::new(i32::try_from(pid).ok()?).ok()?.stat().ok()?;
    let ticks = (stat.utime + stat.stime).saturating_add_signed(stat.cutime + stat.cstime);
    let cpu_seconds = ticks as f64 / ticks_per_second() as f64;
    Some(Usage { cpu_seconds, memory_bytes: stat.rss * page_size() })
}

/// Finds a container's cgroups. The pid may have been reused, so the cgroup path must contain the container's id.
fn groups_of(pid: i32, container: &str) -> Option<Cgroups> {
    let groups = Process::new(pid).ok()?.cgroups().ok()?.0;
    if !groups.iter().any(|group| group.pathname.contains(container)) {
        return None;
    }
    locate_cgroups(Path::new(CGROUP_ROOT), &groups, container)
}

async fn init_pid(engine: &DockerClient, container: &str) -> Option<i32> {
    let path = format!("/containers/{container}/json");
    let (_, found) = engine.json(Method::GET, &path, None).await.ok()?;
    i32::try_from(found["State"]["Pid"].as_u64()?).ok().filter(|pid| *pid != 0)
}

fn locate_cgroups(mounted: &Path, groups: &[ProcessCGroup], container: &str) -> Option<Cgroups> {
    let directory = |group: &ProcessCGroup| {
        let path =
            shoal_volume_sync::container_group(&group.pathname, |part| part.contains(container));
        mounted.join(group.controllers.join(",")).join(path.trim_start_matches('/'))
    };
    let with = |controller: &str| {
        groups.iter().find(|group| group.controllers.iter().any(|name| name == controller))
    };
    match (with("cpuacct"), with("memory")) {
        (Some(cpu), Some(memory)) => {
            Some(Cgroups::Legacy { cpu: directory(cpu), memory: directory(memory) })
        }
        _ => groups
            .iter()
            .find(|group| group.controllers.is_empty())
            .map(directory)
            .map(Cgroups::Unified),
    }
}

/// A CPU time counter file. It stays open between reads, because opening takes several times as long as reading.
#[derive(Debug)]
pub(super) struct CpuCounter {
    file: File,
    /// The key of the counter's line, and below it the counter's units per microsecond.
    line: Option<&'static str>,
    units_per_us: u64,
}

impl CpuCounter {
    fn open(groups: &Cgroups) -> Option<Self> {
        let (file, line, units_per_us) = match groups {
            Cgroups::Unified(group) => (group.join("cpu.stat"), Some("usage_usec"), 1),
            Cgroups::Legacy { cpu, .. } => (cpu.join("cpuacct.usage"), None, 1_000),
        };
        Some(Self { file: File::open(file).ok()?, line, units_per_us })
    }

    /// CPU time in microseconds; `None` if the cgroup is gone.
    pub(super) fn read(&self) -> Option<u64> {
        // The counter is near the start of the file.
        let mut start = [0; 256];
        let len = self.file.read_at(&mut start, 0).ok()?;
        let text = str::from_utf8(&start[..len]).ok()?;
        let number = match self.line {
            Some(name) => value_of(text, name)?,
            None => text.trim().parse().ok()?,
        };
        Some(number / self.units_per_us)
    }
}

fn number(path: PathBuf) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn value_of(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.parse().ok()
}

fn read(groups: &Cgroups) -> Option<Usage> {
    let stat = |path: PathBuf, name| value_of(&std::fs::read_to_string(path).ok()?, name);
    let (used, files) = match groups {
        Cgroups::Unified(group) => (
            number(group.join("memory.current"))?,
            stat(group.join("memory.stat"), "inactive_file"),
        ),
        Cgroups::Legacy { memory, .. } => (
            number(memory.join("memory.usage_in_bytes"))?,
            stat(memory.join("memory.stat"), "total_inactive_file"),
        ),
    };
    let memory_bytes = used.saturating_sub(files.unwrap_or(0));
    let cpu_seconds = CpuCounter::open(groups)?.read()? as f64 / 1e6;
    Some(Usage { cpu_seconds, memory_bytes })
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead, ProcessCGroups};

    use super::*;

    fn parse_cgroups(mounted: &Path, text: &str, container: &str) -> Option<Cgroups> {
        locate_cgroups(mounted, &ProcessCGroups::from_read(text.as_bytes()).unwrap().0, container)
    }

    fn write(dir: &Path, files: &[(&str, &str)]) {
        std::fs::create_dir_all(dir).unwrap();
        for (name, text) in files {
            std::fs::write(dir.join(name), text).unwrap();
        }
    }

    #[test]
    fn cgroup_v1_and_v2_are_read() {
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
        let groups =
            parse_cgroups(root.path(), "0::/system.slice/docker-1a.scope\n", "1a").unwrap();
        let inner =
            parse_cgroups(root.path(), "0::/system.slice/docker-1a.scope/init.scope\n", "1a");
        assert_eq!(
            inner.as_ref(),
            Some(&groups),
            "a child cgroup covers only part of the container"
        );
        assert_eq!(read(&groups), Some(Usage { cpu_seconds: 2.5, memory_bytes: 7000 }));

        write(&root.path().join("cpu,cpuacct/docker/1a"), &[("cpuacct.usage", "1500000000\n")]);
        write(
            &root.path().join("memory/docker/1a"),
            &[("memory.usage_in_bytes", "500\n"), ("memory.stat", "total_inactive_file 100\n")],
        );
        let lines = "5:memory:/docker/1a\n4:cpu,cpuacct:/docker/1a\n0::/docker/1a\n";
        let groups = parse_cgroups(root.path(), lines, "1a").unwrap();
        assert_eq!(read(&groups), Some(Usage { cpu_seconds: 1.5, memory_bytes: 400 }));
        assert_eq!(parse_cgroups(root.path(), "3:pids:/docker/1a\n", "1a"), None);
    }
}
