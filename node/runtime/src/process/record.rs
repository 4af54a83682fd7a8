//! The on-disk record of a task, which lets the next shoal process adopt it.
//!
//! The record is written before the process starts (without a PID) and again right after. A crash in between leaves an
//! unrecorded process, which is found by its environment ([`super::procfs`]).

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use membership::id::TaskId;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::slot::PortStatus;

use super::procfs::Process;

/// The format version of `task.json`. Records with another version are ignored.
const VERSION: u32 = 1;
/// Maximum size of `task.json`. A template is at most as large as a cluster record's body.
const MAX_BYTES: u64 = 4 * 1024 * 1024;
const FILE: &str = "task.json";

/// The contents of a `task.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    /// The labels that a container would have: owner, slot and so on.
    pub(super) labels: BTreeMap<String, String>,
    pub(super) template: Value,
    pub(super) ports: Vec<PortStatus>,
    pub(super) boot: String,
    /// `None` before the process was started.
    pub(super) process: Option<Process>,
    pub(super) exit: Option<Exit>,
    /// The start time in Unix milliseconds, if the process has started and the time was recorded.
    pub(super) started_ms: Option<u64>,
    /// Whether a stop has begun. A restarted shoal must not count the task as serving.
    #[serde(default)]
    pub(super) stopping: bool,
}

/// A task's exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Exit {
    /// The exit code, or 128 plus the signal number for a killed process, as in a shell. It is -1 if unknown because
    /// the process was not a child of the shoal that saw it exit.
    pub(super) code: i32,
}

impl Record {
    pub(super) fn new(
        labels: BTreeMap<String, String>,
        template: Value,
        ports: Vec<PortStatus>,
        boot: String,
    ) -> Self {
        Self {
            version: VERSION,
            labels,
            template,
            ports,
            boot,
            process: None,
            exit: None,
            started_ms: None,
            stopping: false,
        }
    }
}

/// The directory of all tasks.
#[derive(Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        Ok(Self(path.to_owned()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn of(&self, task: TaskId) -> PathBuf {
        self.0.join(task.to_string())
    }

    /// Reads the record of every task that has a directory.
    pub(super) fn load(&self) -> io::Result<Vec<(TaskId, io::Result<Record>)>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.0)? {
            let entry = entry?;
            let name = entry.file_name();
            if let Some(task) = name.to_str().and_then(|name| name.parse().ok()) {
                found.push((task, read(&entry.path().join(FILE))));
            }
        }
        Ok(found)
    }
}

fn read(path: &Path) -> io::Result<Record> {
    let size = std::fs::metadata(path)?.len();
    if size > MAX_BYTES {
        return Err(io::Error::other(format!("it has {size} bytes")));
    }
    let record: Record = serde_json::from_slice(&std::fs::read(path)?)?;
    if record.version != VERSION {
        let found = record.version;
        return Err(io::Error::other(format!(
            "its format version is {found}, but this shoal supports {VERSION}"
        )));
    }
    Ok(record)
}

/// Writes a record into the task's directory, atomically and durably.
pub(super) fn save(dir: &Path, record: &Record) -> io::Result<()> {
    shoal_files::write_atomic(&dir.join(FILE), &serde_json::to_vec(record)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `tests/released` holds files written by version 0.1.0.
    #[test]
    fn a_record_of_the_first_release_is_read() {
        let fixture =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../store/tests/released/task.json");
        let record = read(&fixture).unwrap();
        assert_eq!(record.exit, Some(Exit { code: 0 }));
        assert_eq!(record.process, Some(Process { pid: 18661, start_ticks: 416_643 }));
        assert_eq!(record.labels["com.docker.swarm.service.name"], "once");
    }

    #[test]
    fn records_round_trip_and_corruption_affects_only_its_task() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(&dir.path().join("process")).unwrap();
        let mut record = Record::new(
            [("a".to_owned(), "b".to_owned())].into(),
            serde_json::json!({"ContainerSpec": {"Image": "x"}}),
            Vec::new(),
            "boot".into(),
        );
        record.process = Some(Process { pid: 5, start_ticks: u64::MAX });
        let write = |task: TaskId, text: Option<&str>| {
            std::fs::create_dir(directory.of(task)).unwrap();
            match text {
                None => save(&directory.of(task), &record).unwrap(),
                Some(text) => std::fs::write(directory.of(task).join(FILE), text).unwrap(),
            }
        };
        write(TaskId(1), None);
        write(TaskId(2), Some("{"));
        write(TaskId(3), Some(r#"{"version":9,"labels":{},"template":null,"ports":[],"boot":""}"#));
        std::fs::create_dir(directory.path().join("not-a-task")).unwrap();
        let mut loaded = directory.load().unwrap();
        loaded.sort_by_key(|(task, _)| *task);
        assert_eq!(loaded.len(), 3);
        assert_eq!(loaded[0].1.as_ref().unwrap(), &record);
        assert!(loaded[1].1.is_err());
        assert!(loaded[2].1.as_ref().unwrap_err().to_string().contains("version is 9"));
    }
}
