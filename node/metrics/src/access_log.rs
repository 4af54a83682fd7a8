//! The latest requests that this node's ingress has answered, for the routes that ask for a request log.
//!
//! The lines are kept only in memory, so no request waits for a disk. Each service has a ring buffer with an equal share of
//! the limit, so a busy one does not displace the others. Readers poll, and copy one batch at a time. A reader that falls
//! behind misses lines, and is told how many.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use membership::id::ServiceId;
use membership::time::Wall;
use shoal_engine::logs::{LogFrame, LogOptions, LogSource, LogStream};
use shoal_model::rfc3339;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;

/// The memory for the lines of all services.
const MAX_BYTES: usize = 32 * 1024 * 1024;
/// The memory that a line takes in addition to its text.
const LINE_OVERHEAD: usize = 80;
/// The number of lines that a reader takes while it holds the lock.
const BATCH_LINES: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct AccessLog(Mutex<BTreeMap<ServiceId, Ring>>);

#[derive(Debug, Default)]
struct Ring {
    lines: VecDeque<Line>,
    /// The sequence number of the oldest line.
    first: u64,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Line {
    time: Wall,
    text: Arc<str>,
}

impl AccessLog {
    /// Adds a line without its line break. The caller has limited its length, and removed secrets and control characters.
    pub fn record(&self, service: ServiceId, text: &str) {
        let line = Line { time: wall_now(), text: text.into() };
        let mut rings = locked(&self.0);
        let is_new = !rings.contains_key(&service);
        let share = MAX_BYTES / (rings.len() + usize::from(is_new));
        if is_new {
            for ring in rings.values_mut() {
                ring.trim(share);
                ring.lines.shrink_to_fit();
            }
        }
        let ring = rings.entry(service).or_default();
        ring.bytes += line.size();
        ring.lines.push_back(line);
        ring.trim(share);
    }

    /// Deletes the lines of all other services.
    pub fn retain(&self, services: &BTreeSet<ServiceId>) {
        let mut rings = locked(&self.0);
        let unneeded = Vec::from_iter(rings.keys().filter(|id| !services.contains(id)).copied());
        let removed = Vec::from_iter(unneeded.iter().filter_map(|id| rings.remove(id)));
        // Requests must not wait while the lines are freed.
        drop(rings);
        drop(removed);
    }

    /// Streams the lines of a service as standard output. A line on standard error says how many the reader has missed.
    pub fn read(self: &Arc<Self>, service: ServiceId, options: LogOptions) -> LogStream {
        let reader = Reader { log: Arc::clone(self), service, options, next: None, end: u64::MAX };
        stream::unfold(reader, Reader::next_frames).flat_map(stream::iter).map(Ok).boxed()
    }
}

impl Ring {
    fn trim(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.size();
            self.first += 1;
        }
    }
}

impl Line {
    fn size(&self) -> usize {
        self.text.len() + LINE_OVERHEAD
    }
}

struct Reader {
    log: Arc<AccessLog>,
    service: ServiceId,
    options: LogOptions,
    /// The sequence number of the next line. `None` before the first batch.
    next: Option<u64>,
    /// The sequence number at which the reader stops.
    end: u64,
}

impl Reader {
    async fn next_frames(mut self) -> Option<(Vec<LogFrame>, Self)> {
        loop {
            let (missed, lines) = self.take_batch();
            if missed > 0 || !lines.is_empty() {
                let frames = self.render(missed, &lines);
                return Some((frames, self));
            }
            if !self.options.follow {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the number of lines that were overwritten since the previous batch, and the next lines.
    fn take_batch(&mut self) -> (u64, Vec<Line>) {
        let (rings, empty) = (locked(&self.log.0), Ring::default());
        let ring = rings.get(&self.service).unwrap_or(&empty);
        let written = ring.first + ring.lines.len() as u64;
        if self.next.is_none() && !self.options.follow {
            self.end = written;
        }
        let wanted = match self.next {
            // The ring was deleted, and has begun again.
            Some(next) if next > written => ring.first,
            Some(next) => next,
            None => ring.first.max(written.saturating_sub(self.options.tail.unwrap_or(u64::MAX))),
        };
        let start = wanted.max(ring.first).min(self.end);
        let count = (written.min(self.end) - start).min(BATCH_LINES as u64);
        self.next = Some(start + count);
        let offset = start.saturating_sub(ring.first) as usize;
        let lines = ring.lines.range(offset..offset + count as usize).cloned().collect();
        (start.saturating_sub(wanted), lines)
    }

    fn render(&self, missed: u64, lines: &[Line]) -> Vec<LogFrame> {
        let frame = |source: LogSource, time: Wall, text: &str| LogFrame {
            source,
            timestamp: rfc3339::with_nanos(time),
            line: format!("{text}\n").into_bytes(),
        };
        let mut frames = Vec::new();
        if missed > 0 {
            let text = format!("{missed} requests were overwritten before they were read");
            frames.push(frame(LogSource::Stderr, wall_now(), &text));
        }
        let LogOptions { since, until, .. } = self.options;
        for Line { time, text } in lines {
            if since.is_none_or(|since| *time >= since) && until.is_none_or(|until| *time <= until)
            {
                frames.push(frame(LogSource::Stdout, *time, text));
            }
        }
        frames
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: ServiceId = ServiceId(1);
    const API: ServiceId = ServiceId(2);
    const ALL: LogOptions = LogOptions {
        stdout: true,
        stderr: true,
        follow: false,
        since: None,
        until: None,
        tail: None,
    };

    fn text_of(frame: LogFrame) -> String {
        String::from_utf8(frame.line).unwrap()
    }

    async fn read(log: &Arc<AccessLog>, service: ServiceId, options: LogOptions) -> Vec<String> {
        log.read(service, options).map(|frame| text_of(frame.unwrap())).collect().await
    }

    /// Records lines that each take a sixteenth of the limit.
    fn flood(log: &AccessLog, count: usize) {
        let text = "x".repeat(MAX_BYTES / 16 - LINE_OVERHEAD);
        (0..count).for_each(|_| log.record(WEB, &text));
    }

    #[tokio::test]
    async fn lines_are_selected_by_service_number_and_time() {
        let log = Arc::new(AccessLog::default());
        (0..600).for_each(|number| log.record(WEB, &number.to_string()));
        assert_eq!(read(&log, WEB, ALL).await.len(), 600);
        assert_eq!(read(&log, WEB, LogOptions { tail: Some(2), ..ALL }).await, ["598\n", "599\n"]);
        assert!(
            read(&log, WEB, LogOptions { since: Some(Wall(u64::MAX)), ..ALL }).await.is_empty()
        );
        assert!(read(&log, API, ALL).await.is_empty());
        log.retain(&[API].into());
        assert!(read(&log, WEB, ALL).await.is_empty());
    }

    #[tokio::test]
    async fn services_share_the_limit_equally() {
        let log = Arc::new(AccessLog::default());
        flood(&log, 20);
        assert_eq!(read(&log, WEB, ALL).await.len(), 16);
        log.record(API, "rare");
        assert_eq!(read(&log, WEB, ALL).await.len(), 8);
        flood(&log, 20);
        assert_eq!(read(&log, API, ALL).await, ["rare\n"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_falls_behind_is_told_how_much_it_has_missed() {
        let log = Arc::new(AccessLog::default());
        log.record(WEB, "first");
        let mut stream = log.read(WEB, LogOptions { follow: true, ..ALL });
        assert_eq!(text_of(stream.next().await.unwrap().unwrap()), "first\n");
        flood(&log, 19);
        let note = stream.next().await.unwrap().unwrap();
        assert_eq!(note.source, LogSource::Stderr);
        assert!(text_of(note).starts_with("3 requests were overwritten"));
        assert_eq!(stream.by_ref().take(16).count().await, 16);
        log.retain(&BTreeSet::new());
        log.record(WEB, "again");
        assert_eq!(text_of(stream.next().await.unwrap().unwrap()), "again\n");
    }
}
