//! The files of a journal: numbered segments of JSON lines, of which the oldest are deleted.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use shoal_system::clock::wall_now;

const SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
/// Only days with entries count, so a clock that jumps ahead expires a single day.
const MAX_DAYS: usize = 90;
const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Debug)]
pub(super) struct Segments {
    dir: PathBuf,
    max_bytes: u64,
    /// `None` at first, and after an error.
    current: Option<File>,
    /// Whether lines were lost since the last fsync.
    has_lost: bool,
}

impl Segments {
    pub(super) fn new(dir: PathBuf, max_bytes: u64) -> Self {
        Self { dir, max_bytes, current: None, has_lost: false }
    }

    /// With `sync`, success means that all lines since the last such call are on disk.
    pub(super) fn append(&mut self, lines: &[String], sync: bool) -> io::Result<()> {
        let written = if lines.is_empty() { Ok(()) } else { self.write(lines) };
        self.has_lost |= written.is_err();
        if sync && std::mem::take(&mut self.has_lost) {
            return written.and(Err(io::Error::other("an earlier write failed")));
        }
        written?;
        self.current.iter().filter(|_| sync).try_for_each(File::sync_data)
    }

    fn write(&mut self, lines: &[String]) -> io::Result<()> {
        let mut file = match self.current.take() {
            Some(file) if has_room(&file.metadata()?) => file,
            full => {
                full.iter().try_for_each(File::sync_data)?;
                self.open()?
            }
        };
        file.write_all((lines.join("\n") + "\n").as_bytes())?;
        self.current = Some(file);
        Ok(())
    }

    /// Opens the last segment if it has room, or else the next one.
    fn open(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let segments = list(&self.dir)?;
        let (mut total, mut days) = (SEGMENT_BYTES, BTreeSet::new());
        for (number, metadata) in &segments {
            total += metadata.len();
            days.insert(day(metadata));
            if total > self.max_bytes || days.len() > MAX_DAYS {
                fs::remove_file(path(&self.dir, *number))?;
            }
        }
        let number =
            segments.first().map_or(1, |(last, segment)| last + u64::from(!has_room(segment)));
        let mut options = File::options();
        let mut file = options
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path(&self.dir, number))?;
        File::open(&self.dir)?.sync_all()?;
        // A crash or a full disk may have left a partial line.
        let mut last = *b"\n";
        if let Some(offset) = file.metadata()?.len().checked_sub(1) {
            file.read_exact_at(&mut last, offset)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
        }
        Ok(file)
    }
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:08}.jsonl"))
}

pub(super) fn today() -> u64 {
    wall_now().0 / DAY_MS
}

/// The day of the last write, counted from the Unix epoch.
fn day(segment: &Metadata) -> u64 {
    u64::try_from(segment.mtime()).unwrap_or(0).saturating_mul(1000) / DAY_MS
}

/// Each day has its own segments, so that they can expire.
fn has_room(segment: &Metadata) -> bool {
    segment.len() < SEGMENT_BYTES && segment.nlink() > 0 && day(segment) == today()
}

/// The segments, newest first.
fn list(dir: &Path) -> io::Result<Vec<(u64, Metadata)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let segment = |entry: fs::DirEntry| {
        let number: u32 = entry.file_name().to_str()?.strip_suffix(".jsonl")?.parse().ok()?;
        Some((u64::from(number), entry.metadata().ok()?))
    };
    let mut segments: Vec<_> = entries.flatten().filter_map(segment).collect();
    segments.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
    Ok(segments)
}

/// One file of a journal.
#[derive(Debug)]
pub(crate) struct Segment {
    path: PathBuf,
    /// In seconds since the Unix epoch.
    modified: u64,
}

impl Segment {
    /// The segments in a directory, newest first.
    pub(super) fn all(dir: &Path) -> io::Result<Vec<Self>> {
        let segment = |(number, metadata): (u64, Metadata)| Self {
            path: path(dir, number),
            modified: u64::try_from(metadata.mtime()).unwrap_or(0),
        };
        Ok(list(dir)?.into_iter().map(segment).collect())
    }

    /// Whether all its lines are older than this time, in milliseconds since the Unix epoch.
    pub(crate) fn ends_before(&self, time: u64) -> bool {
        // A line is written after its time, but the clock of the member that sent it may be a few minutes ahead.
        self.modified.saturating_add(300).saturating_mul(1000) < time
    }

    /// A segment that has expired meanwhile has no lines.
    pub(crate) fn for_each_line(&self, mut visit: impl FnMut(&str)) -> io::Result<()> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        for line in BufReader::new(file).split(b'\n') {
            visit(&String::from_utf8_lossy(&line?));
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    const MAX_BYTES: u64 = 4 * SEGMENT_BYTES;

    pub(crate) fn lines(segments: &[Segment]) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for segment in segments {
            segment.for_each_line(|line| lines.push(line.to_owned()))?;
        }
        Ok(lines)
    }

    #[test]
    fn a_partial_line_does_not_swallow_the_next_one() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        fs::write(path(dir.path(), 1), "a\npart")?;
        Segments::new(dir.path().into(), MAX_BYTES).append(&["b".into(), "c".into()], true)?;
        assert_eq!(lines(&Segment::all(dir.path())?)?, ["a", "part", "b", "c"]);
        Ok(())
    }

    #[test]
    fn segments_are_deleted_by_days_with_entries_and_by_total_size() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let create = |number, bytes, days: u64| {
            let file = File::create(path(dir.path(), number))?;
            file.set_len(bytes)?;
            file.set_modified(SystemTime::now() - Duration::from_millis(days * DAY_MS))
        };
        let numbers = || {
            Ok::<_, io::Error>(Vec::from_iter(list(dir.path())?.iter().map(|segment| segment.0)))
        };
        // The clock has jumped ahead by years since these were written.
        (1..=92).try_for_each(|number| create(number, 1, 1000 - number))?;
        Segments::new(dir.path().into(), MAX_BYTES).append(&["a".into()], false)?;
        assert_eq!(numbers()?, Vec::from_iter((3..=93).rev()));
        create(94, MAX_BYTES - SEGMENT_BYTES, 0)?;
        Segments::new(dir.path().into(), MAX_BYTES).append(&["b".into()], false)?;
        assert_eq!(numbers()?, [95, 94]);
        Ok(())
    }

    #[test]
    fn an_fsync_reports_an_earlier_failed_write() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let blocked = dir.path().join("audit");
        fs::write(&blocked, "")?;
        let mut segments = Segments::new(blocked.clone(), MAX_BYTES);
        assert!(segments.append(&["a".into()], false).is_err());
        assert!(segments.append(&[], true).is_err());
        fs::remove_file(&blocked)?;
        segments.append(&["b".into()], true)?;
        assert_eq!(lines(&Segment::all(&blocked)?)?, ["b"]);
        Ok(())
    }
}
