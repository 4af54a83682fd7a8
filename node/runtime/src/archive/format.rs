//! The saved log of an ended task, as it is stored and sent: a header, and the compressed output of each container.

use std::io;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::time::Wall;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use shoal_engine::logs::{LogFrame, LogOptions, LogSource};
use shoal_model::rfc3339;
use shoal_model::slot::Slot;

/// The most output that is kept of one task, including timestamps.
pub(crate) const MAX_OUTPUT_BYTES: usize = 1024 * 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedTask {
    pub id: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    /// The namespace that owned the service. Only its viewers may read the log.
    pub namespace: Option<String>,
    pub slot: Slot,
    pub node: NodeId,
    pub created: Wall,
    pub ended: Wall,
    pub has_failed: bool,
    /// A sentence that says how it ended.
    pub outcome: String,
}

impl Versioned for EndedTask {
    const TAG: u8 = b'{';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4096;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedLog {
    pub task: EndedTask,
    /// An [`Output`], compressed with zstd.
    compressed: Vec<u8>,
}

impl Versioned for SavedLog {
    const TAG: u8 = b'|';
    const VERSION: u8 = 1;
    const LIMIT: usize = 2 * MAX_OUTPUT_BYTES;
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output(pub Vec<ContainerLog>);

impl Versioned for Output {
    const TAG: u8 = b'}';
    const VERSION: u8 = 1;
    const LIMIT: usize = 2 * MAX_OUTPUT_BYTES;
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerLog {
    /// The name of an init container or a sidecar; empty for the main container.
    pub name: String,
    pub frames: Vec<LogFrame>,
    /// Whether earlier output may be missing.
    pub is_truncated: bool,
}

pub(super) fn frame_size(frame: &LogFrame) -> usize {
    frame.timestamp.len() + frame.line.len()
}

impl ContainerLog {
    /// Keeps the last lines that fit, or the end of the last line if none does.
    pub(super) fn truncate(&mut self, max_bytes: usize) {
        let mut bytes = 0;
        let excess = self.frames.iter().rposition(|frame| {
            bytes += frame_size(frame);
            bytes > max_bytes
        });
        let Some(excess) = excess else { return };
        self.is_truncated = true;
        self.frames.drain(..(excess + 1).min(self.frames.len() - 1));
        if let [only] = self.frames.as_mut_slice() {
            only.line.drain(..only.line.len().saturating_sub(max_bytes));
        }
    }
}

impl Output {
    /// The timestamp of the latest line.
    pub(super) fn end(&self) -> Option<&str> {
        self.0.iter().flat_map(|log| &log.frames).map(|frame| frame.timestamp.as_str()).max()
    }

    /// The selected lines of one container, or else of all, where those of another than the main one begin with its name.
    pub fn select(self, container: Option<&str>, options: &LogOptions) -> Vec<LogFrame> {
        let [since, until] = [options.since, options.until].map(|at| at.map(rfc3339::with_nanos));
        let tail = options.tail.and_then(|lines| usize::try_from(lines).ok()).unwrap_or(usize::MAX);
        let mut selected = Vec::new();
        for ContainerLog { name, mut frames, .. } in self.0 {
            frames.retain(|frame| {
                let is_wanted =
                    if frame.source == LogSource::Stderr { options.stderr } else { options.stdout };
                is_wanted
                    && container.is_none_or(|wanted| wanted == name)
                    && since.as_ref().is_none_or(|since| frame.timestamp >= *since)
                    && until.as_ref().is_none_or(|until| frame.timestamp <= *until)
            });
            for mut frame in frames.split_off(frames.len().saturating_sub(tail)) {
                if container.is_none() && !name.is_empty() {
                    frame.line.splice(..0, format!("[{name}] ").into_bytes());
                }
                selected.push(frame);
            }
        }
        selected
    }
}

impl SavedLog {
    /// # Errors
    /// The output is too large.
    pub fn new(task: EndedTask, output: &Output) -> io::Result<Self> {
        let plain = wire::encode(output).map_err(io::Error::other)?;
        Ok(Self { task, compressed: zstd::bulk::compress(&plain, 1)? })
    }

    /// # Errors
    /// The log is damaged, or of a later version.
    pub fn output(&self) -> io::Result<Output> {
        wire::decode(&zstd::bulk::decompress(&self.compressed, Output::LIMIT)?)
            .map_err(io::Error::other)
    }

    /// Encodes as much of the log's end as fits into `max_bytes`.
    ///
    /// # Errors
    /// The log is damaged, or not even its header fits.
    pub fn encode_tail(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut output = self.output()?;
        let mut share = 8 * max_bytes;
        while share > 0 {
            output.0.iter_mut().for_each(|log| log.truncate(share));
            let bytes =
                wire::encode(&Self::new(self.task.clone(), &output)?).map_err(io::Error::other)?;
            if bytes.len() <= max_bytes {
                return Ok(bytes);
            }
            share /= 2;
        }
        Err(io::Error::other("the header of the log is too large"))
    }
}
