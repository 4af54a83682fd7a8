//! Reads a process's log files.
//!
//! The files hold raw bytes without timestamps. An existing line gets its file's modification time, and a later line
//! the time at which it was read. `since` and `until` therefore apply to entire files, `tail` counts each stream
//! separately, and existing stdout lines come before existing stderr lines.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Buf, Bytes, BytesMut};
use membership::id::TaskId;
use membership::time::Wall;
use shoal_engine::logs::{LogOptions, LogSource, LogStream, LogsUnavailable, MAX_LOG_FRAME_BYTES};
use shoal_model::rfc3339;
use shoal_system::clock::wall_now;
use shoal_system::task::spawn_blocking;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::RuntimeState;
use super::rotate::rotated_path;
use super::task::Task;
use crate::frames::{self, FrameSender};

pub(super) const STDOUT: &str = "stdout.log";
pub(super) const STDERR: &str = "stderr.log";

/// Poll interval when following a file.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// Size of one read.
const CHUNK_BYTES: usize = 16 * 1024;

pub(super) fn logs(shared: &RuntimeState, id: TaskId, options: LogOptions) -> LogStream {
    let task = shared.task(id);
    frames::stream(move |frames| async move {
        let Some(task) = task else {
            let reason =
                format!("the process of task {id} no longer exists: its logs were removed with it");
            frames.send(Err(LogsUnavailable(reason))).await;
            return;
        };
        if let Err(error) = read(&task, &options, &frames).await {
            let reason = format!("the logs of task {id} cannot be read: {error}");
            frames.send(Err(LogsUnavailable(reason))).await;
        }
    })
}

/// Saves the end of a task's log within `limit`. Returns the task that writes it.
pub(super) async fn save(
    shared: &RuntimeState,
    id: TaskId,
    limit: Duration,
) -> Option<JoinHandle<()>> {
    let found = shared.task(id).filter(|task| task.keeps_log())?.found(shared.owner)?;
    let open = |_: usize, options: LogOptions| logs(shared, id, options);
    Some(
        shared
            .archive
            .get()?
            .save(&found, vec![String::new()], Instant::now() + limit, &open)
            .await,
    )
}

async fn read(task: &Arc<Task>, options: &LogOptions, frames: &FrameSender) -> io::Result<()> {
    let mut streams = Vec::new();
    for (enabled, name, source) in
        [(options.stdout, STDOUT, LogSource::Stdout), (options.stderr, STDERR, LogSource::Stderr)]
    {
        if !enabled {
            continue;
        }
        let path = task.dir.join(name);
        let (begin, read_options) = (path.clone(), options.clone());
        let parts = spawn_blocking(move || parts(&begin, &read_options)).await;
        for part in parts.unwrap_or_else(|e| Err(io::Error::other(e)))? {
            let mut lines = LineReader::open(&part.path, source, part.from).await?;
            if !lines.send_lines(Some(part.written), frames).await? {
                return Ok(());
            }
            if part.path == path {
                streams.push(lines);
            }
        }
    }
    if !options.follow {
        return finish(streams, frames).await;
    }
    loop {
        // Check before reading, so that the final output of an exited process is included.
        let exited = task.process().is_none();
        for lines in &mut streams {
            if !lines.send_lines(None, frames).await? {
                return Ok(());
            }
        }
        if exited {
            return finish(streams, frames).await;
        }
        tokio::select! {
            () = tokio::time::sleep(FOLLOW_INTERVAL) => {}
            () = task.exited() => {}
            () = frames.closed() => return Ok(()),
        }
    }
}

/// Flushes unterminated last lines.
async fn finish(streams: Vec<LineReader>, frames: &FrameSender) -> io::Result<()> {
    for mut lines in streams {
        lines.flush(frames).await;
    }
    Ok(())
}

/// The part of a log file to send, from an offset to the end.
#[derive(Debug, PartialEq)]
struct LogPart {
    path: PathBuf,
    from: u64,
    written: Wall,
}

/// Returns the parts of one stream to send, oldest first. The current file is always included.
fn parts(path: &Path, options: &LogOptions) -> io::Result<Vec<LogPart>> {
    let mut parts = Vec::new();
    let mut left = options.tail;
    for path in [path.to_owned(), rotated_path(path)] {
        let is_current = parts.is_empty();
        let mut file = match std::fs::File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound && !is_current => continue,
            Err(e) => return Err(e),
        };
        let meta = file.metadata()?;
        let since_epoch = meta.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let written = Wall(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
        let outside = options.since.is_some_and(|since| written < since)
            || options.until.is_some_and(|until| written > until);
        let (from, lines) = match left {
            _ if outside => (meta.len(), 0),
            None => (0, 0),
            Some(left) => last_lines(&mut file, meta.len(), left)?,
        };
        left = left.map(|left| left.saturating_sub(lines));
        if is_current || from < meta.len() {
            parts.push(LogPart { path, from, written });
        }
    }
    parts.reverse();
    Ok(parts)
}

/// Returns the offset of the last `count` lines and how many were found. Reads backwards in chunks.
fn last_lines(file: &mut std::fs::File, len: u64, count: u64) -> io::Result<(u64, u64)> {
    let mut found = 0;
    let mut end = len;
    let mut chunk = vec![0; CHUNK_BYTES];
    while end > 0 && count > 0 {
        let size = end.min(CHUNK_BYTES as u64);
        let start = end - size;
        // At most CHUNK_BYTES.
        let chunk = &mut chunk[..size as usize];
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(chunk)?;
        for (at, byte) in chunk.iter().enumerate().rev() {
            let position = start + at as u64;
            // A trailing line feed ends the last line and does not start a new one.
            if *byte == b'\n' && position + 1 < len {
                found += 1;
                if found == count {
                    return Ok((position + 1, found));
                }
            }
        }
        end = start;
    }
    if count == 0 { Ok((len, 0)) } else { Ok((0, if len > 0 { found + 1 } else { 0 })) }
}

/// A file being read line by line.
#[derive(Debug)]
struct LineReader {
    file: tokio::fs::File,
    source: LogSource,
    position: u64,
    /// The start of a line that is not yet terminated.
    rest: BytesMut,
    stamp: String,
}

impl LineReader {
    async fn open(path: &Path, source: LogSource, from: u64) -> io::Result<Self> {
        let mut file = tokio::fs::File::open(path).await?;
        file.seek(SeekFrom::Start(from)).await?;
        let stamp = String::new();
        Ok(Self { file, source, position: from, rest: BytesMut::new(), stamp })
    }

    /// Sends all complete lines up to the current end of the file, with the timestamp `written` or else the current
    /// time. Returns `false` if the stream has been dropped.
    async fn send_lines(
        &mut self,
        written: Option<Wall>,
        frames: &FrameSender,
    ) -> io::Result<bool> {
        let len = self.file.metadata().await?.len();
        if len < self.position {
            // The file was truncated, so continue from its start.
            self.file.seek(SeekFrom::Start(0)).await?;
            self.position = 0;
        }
        loop {
            self.rest.reserve(CHUNK_BYTES);
            let limit = CHUNK_BYTES as u64;
            let read = (&mut self.file).take(limit).read_buf(&mut self.rest).await?;
            if read == 0 {
                return Ok(true);
            }
            self.position += read as u64;
            self.stamp = rfc3339::with_nanos(written.unwrap_or_else(wall_now));
            while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end + 1).freeze();
                if !frames.line(self.source, &self.stamp, &line).await {
                    return Ok(false);
                }
            }
            // Bound the memory used by an unterminated line.
            if self.rest.len() >= MAX_LOG_FRAME_BYTES && !self.flush(frames).await {
                return Ok(false);
            }
        }
    }

    async fn flush(&mut self, frames: &FrameSender) -> bool {
        let line: Bytes = self.rest.split().freeze();
        !line.has_remaining() || frames.line(self.source, &self.stamp, &line).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> LogOptions {
        LogOptions {
            stdout: true,
            stderr: true,
            follow: false,
            since: None,
            until: None,
            tail: None,
        }
    }

    #[test]
    fn tail_spans_the_rotated_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(STDOUT);
        std::fs::write(rotated_path(&path), "a\nb\nc\n").unwrap();
        std::fs::write(&path, "d\ne\n").unwrap();
        let from = |tail: Option<u64>| {
            let parts = parts(&path, &LogOptions { tail, ..all() }).unwrap();
            parts.into_iter().map(|part| part.from).collect::<Vec<_>>()
        };
        assert_eq!(from(None), [0, 0]);
        assert_eq!(from(Some(0)), [4]);
        assert_eq!(from(Some(1)), [2]);
        assert_eq!(from(Some(2)), [0]);
        assert_eq!(from(Some(3)), [4, 0]);
        assert_eq!(from(Some(9)), [0, 0]);
    }

    #[test]
    fn lines_are_counted_across_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let line = format!("{}\n", "y".repeat(CHUNK_BYTES / 3));
        std::fs::write(&path, line.repeat(10)).unwrap();
        let mut file = std::fs::File::open(&path).unwrap();
        let len = file.metadata().unwrap().len();
        for count in 0..10 {
            let (from, found) = last_lines(&mut file, len, count).unwrap();
            assert_eq!((len - from, found), (count * line.len() as u64, count));
        }
        assert_eq!(last_lines(&mut file, len, 99).unwrap(), (0, 10));
    }
}
