//! A test cgroup with a process that writes continuously. Both are removed on drop.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;

#[derive(Debug)]
pub(crate) struct CgroupVersion {
    roots: &'static [&'static str],
    control_file: &'static str,
    values: [&'static str; 2],
    state: (&'static str, &'static str),
}

pub(crate) const VERSIONS: [CgroupVersion; 2] = [
    CgroupVersion {
        roots: &["/sys/fs/cgroup/freezer"],
        control_file: "freezer.state",
        values: ["THAWED", "FROZEN"],
        state: ("freezer.state", "FROZEN\n"),
    },
    CgroupVersion {
        roots: &["/sys/fs/cgroup", "/sys/fs/cgroup/unified"],
        control_file: "cgroup.freeze",
        values: ["0", "1"],
        state: ("cgroup.events", "frozen 1\n"),
    },
];

impl CgroupVersion {
    fn root(&self) -> Option<&Path> {
        let file =
            if self.control_file == "freezer.state" { "tasks" } else { "cgroup.controllers" };
        self.roots.iter().map(Path::new).find(|root| root.join(file).exists())
    }

    pub(crate) fn is_available(&self) -> bool {
        self.root().is_some()
    }
}

pub(crate) struct TestCgroup {
    version: &'static CgroupVersion,
    id: String,
    path: PathBuf,
    writer: Child,
    others: RefCell<Vec<Child>>,
    written: tempfile::NamedTempFile,
}

impl TestCgroup {
    pub(crate) fn new(version: &'static CgroupVersion) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let id = format!("{:032x}{count:032x}", std::process::id());
        let path = version.root().unwrap().join(format!("copies-{id}"));
        fs::create_dir(&path).unwrap();
        let written = tempfile::NamedTempFile::new().unwrap();
        let writer = Command::new("sh")
            .args(["-c", "while echo >>\"$0\"; do sleep 0.01; done"])
            .arg(written.path())
            .spawn()
            .unwrap();
        fs::write(path.join("cgroup.procs"), writer.id().to_string()).unwrap();
        Self { version, id, path, writer, others: RefCell::default(), written }
    }

    /// Runs an additional script in the cgroup, until the cgroup is dropped.
    pub(crate) fn join(&self, script: &str) {
        let joined = Command::new("sh").args(["-c", script]).spawn().unwrap();
        fs::write(self.path.join("cgroup.procs"), joined.id().to_string()).unwrap();
        self.others.borrow_mut().push(joined);
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Its name in a lease. Container ids are looked up only in the hierarchy that an engine would use.
    pub(crate) fn container(&self) -> String {
        if self.version.root() == VERSIONS.iter().find_map(CgroupVersion::root) {
            self.id.clone()
        } else {
            self.path.display().to_string()
        }
    }

    pub(crate) fn process(&self) -> u32 {
        self.writer.id()
    }

    pub(crate) fn written(&self) -> u64 {
        fs::metadata(self.written.path()).unwrap().len()
    }

    pub(crate) fn is_frozen(&self) -> bool {
        let (file, line) = self.version.state;
        fs::read_to_string(self.path.join(file)).unwrap().contains(line)
    }

    pub(crate) fn pause(&self, is_paused: bool) {
        let word = self.version.values[usize::from(is_paused)];
        fs::write(self.path.join(self.version.control_file), word).unwrap();
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        self.pause(false);
        let members = fs::read_to_string(self.path.join("cgroup.procs")).unwrap_or_default();
        for id in members.lines().filter_map(|id| id.parse().ok()) {
            kill(id);
        }
        let _ = self.writer.wait();
        for other in self.others.get_mut() {
            let _ = other.wait();
        }
        wait_for("the group is empty", || fs::remove_dir(&self.path).is_ok());
    }
}

pub(crate) fn kill(id: i32) {
    let _ = nix::sys::signal::kill(Pid::from_raw(id), Signal::SIGKILL);
}

pub(crate) fn stop(id: i32) {
    nix::sys::signal::kill(Pid::from_raw(id), Signal::SIGSTOP).unwrap();
}

pub(crate) fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}
