//! `shoal service logs`: the replicas' output from all hosts, prefixed as `web.3@host | line`, or the service's request log.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};

use bytes::{Buf, BytesMut};
use clap::Args;

use super::log_lines::{LogLine, LogLines};
use super::values;
use crate::client::{Client, next_chunk, url_encode};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{Colour, Palette, short_id};

/// Maximum frame size. A node sends lines of at most 64 KiB, including their tags.
const MAX_FRAME_BYTES: usize = 1024 * 1024;

const COLOURS: [Colour; 5] =
    [Colour::Cyan, Colour::Yellow, Colour::Green, Colour::Magenta, Colour::Blue];

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct LogFlags {
    /// Follow the log output
    #[arg(long, short = 'f')]
    pub(crate) follow: bool,
    /// Number of lines to show from the end of each replica's log
    #[arg(long, short = 'n', value_name = "LINES")]
    tail: Option<u64>,
    /// Show logs since a timestamp (2026-01-31T12:00:00Z) or a relative time (10m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show timestamps
    #[arg(long, short = 't')]
    timestamps: bool,
    /// Do not prefix lines with the replica and host
    #[arg(long)]
    raw: bool,
    /// Show the HTTP requests that the hosts have logged, instead of the replicas' output; --tail then counts per host
    #[arg(long, conflicts_with_all = ["ended", "failed", "task"])]
    pub(crate) requests: bool,
    /// Show the saved logs of ended tasks, even of a removed service
    #[arg(long, conflicts_with = "follow")]
    ended: bool,
    /// Like --ended, but only for tasks that failed
    #[arg(long, conflicts_with = "follow")]
    failed: bool,
    /// Like --ended, but only for the task with this id or id prefix
    #[arg(long, value_name = "ID", conflicts_with = "follow")]
    task: Option<String>,
    #[arg(skip)]
    service: String,
}

impl LogFlags {
    /// The same options for a service or task.
    pub(crate) fn of(&self, service: &str) -> Self {
        Self { service: service.to_owned(), ..self.clone() }
    }

    pub(crate) fn tail_of(task: &str, lines: u64) -> Self {
        Self { service: task.to_owned(), tail: Some(lines), raw: true, ..Self::default() }
    }

    fn reads_saved_logs(&self) -> bool {
        self.ended || self.failed || self.task.is_some()
    }

    /// A line of the request log has no time of its own.
    fn has_timestamps(&self) -> bool {
        self.timestamps || self.requests
    }

    /// A saved log has a heading instead of prefixes.
    fn is_raw(&self) -> bool {
        self.raw || self.reads_saved_logs()
    }
}

pub(crate) async fn run(client: &Client, flags: &LogFlags) -> Outcome {
    let shown = Box::pin(show(client, flags));
    if flags.follow { interrupt::run_until_stopped(shown).await } else { shown.await }
}

async fn show(client: &Client, flags: &LogFlags) -> Outcome {
    let (scope, tty) = match client.service(&flags.service).await {
        _ if flags.reads_saved_logs() => ("services", false),
        Ok(service) => ("services", service.fields().container().tty && !flags.requests),
        Err(error) if error.is_not_found() && !flags.requests => {
            match client.task(&flags.service).await {
                Ok(task) => ("tasks", task.template().container().tty),
                Err(other) if other.is_not_found() => return Err(error.into()),
                Err(other) => return Err(other.into()),
            }
        }
        Err(error) => return Err(error.into()),
    };
    if tty && !flags.raw {
        return Err(Failure::failed(
            "this service uses a TTY, so its output cannot be prefixed line by line: use --raw",
        ));
    }
    let mut stream = client.stream(&path(scope, flags)?).await?;
    let mut prefixer = LinePrefixer::new(client, flags, Palette::stdout());
    let (mut buffer, mut lines) = (BytesMut::new(), LogLines::new(flags.has_timestamps()));
    let ended = loop {
        let data = match interrupt::cancellable(next_chunk(&mut stream)).await? {
            Ok(Some(data)) => data,
            Ok(None) if flags.follow || !buffer.is_empty() => {
                break Err("the node has closed the stream".to_owned());
            }
            Ok(None) => break Ok(()),
            Err(reason) => break Err(reason),
        };
        if tty {
            write(1, &data)?;
            continue;
        }
        buffer.extend_from_slice(&data);
        while let Some((stream, payload)) = next_frame(&mut buffer)? {
            if let Some(line) = lines.push(stream, &payload) {
                write(stream, &prefixer.tag(&line).await)?;
            }
        }
    };
    for line in lines.into_unfinished() {
        write(line.stream, &prefixer.tag(&line).await)?;
    }
    ended.map_err(|reason| {
        Failure::failed(format!("the log of {} is incomplete: {reason}", flags.service))
    })
}

fn path(scope: &str, flags: &LogFlags) -> Result<String, Failure> {
    let name = url_encode(&flags.service);
    let mut path = if flags.requests {
        format!("/shoal/v1/services/{name}/requests")
    } else {
        format!("/{scope}/{name}/logs")
    };
    path.push_str("?stdout=1&stderr=1&details=1&error_trailer=true");
    if flags.follow {
        path.push_str("&follow=1");
    }
    if flags.has_timestamps() {
        path.push_str("&timestamps=1");
    }
    if flags.reads_saved_logs() {
        path.push_str(&format!("&ended=1&failed={}", flags.failed));
        path.extend(flags.task.iter().map(|task| format!("&task={}", url_encode(task))));
    }
    if let Some(tail) = flags.tail {
        path.push_str(&format!("&tail={tail}"));
    }
    if let Some(since) = &flags.since {
        path.push_str(&format!("&since={}", url_encode(&since_time(since)?)));
    }
    Ok(path)
}

/// Converts a relative time using this host's clock. A timestamp is passed to the node unparsed.
fn since_time(text: &str) -> Result<String, Failure> {
    match values::duration(text) {
        Ok(ago) if text != "0" => {
            let now = shoal_system::clock::wall_now().0 / 1_000;
            let then = now.saturating_sub(u64::try_from(ago / 1_000_000_000).unwrap_or(0));
            Ok(then.to_string())
        }
        _ if text.starts_with(|c: char| c.is_ascii_digit()) => Ok(text.to_owned()),
        _ => Err(Failure::usage(format!(
            "--since {text}: expected a timestamp like 2026-01-31T12:00:00Z or a duration like 10m"
        ))),
    }
}

/// Removes and returns the first frame, if it is complete.
pub(crate) fn next_frame(buffer: &mut BytesMut) -> Result<Option<(u8, BytesMut)>, Failure> {
    let Some(head) = buffer.get(..8) else { return Ok(None) };
    let stream = head[0];
    let length = usize::try_from(u32::from_be_bytes([head[4], head[5], head[6], head[7]]))
        .unwrap_or(usize::MAX);
    if !matches!(stream, 1 | 2) || length > MAX_FRAME_BYTES {
        return Err(Failure::failed("the node sent a malformed log stream"));
    }
    if buffer.len() < 8 + length {
        return Ok(None);
    }
    buffer.advance(8);
    Ok(Some((stream, buffer.split_to(length))))
}

/// A terminal gets no control sequences except colours. A pipe or a file gets the bytes unchanged.
fn write(stream: u8, bytes: &[u8]) -> Outcome {
    fn write_to(mut out: impl Write + IsTerminal, bytes: &[u8]) -> std::io::Result<()> {
        if out.is_terminal() {
            out.write_all(escape::task_output(bytes).as_bytes())?;
        } else {
            out.write_all(bytes)?;
        }
        out.flush()
    }
    let result = if stream == 2 {
        write_to(std::io::stderr().lock(), bytes)
    } else {
        write_to(std::io::stdout().lock(), bytes)
    };
    result.map_err(|error| Failure::from_output_error(&error))
}

/// Prefixes lines with `web.3@host | `. Names are looked up once and cached.
struct LinePrefixer<'a> {
    client: &'a Client,
    raw: bool,
    /// The service whose request log is read. Its lines belong to no task.
    requests_of: Option<String>,
    palette: Palette,
    nodes: BTreeMap<String, String>,
    tasks: BTreeMap<String, (String, usize)>,
}

impl<'a> LinePrefixer<'a> {
    fn new(client: &'a Client, flags: &LogFlags, palette: Palette) -> Self {
        Self {
            client,
            raw: flags.is_raw(),
            requests_of: if flags.requests { Some(flags.service.clone()) } else { None },
            palette,
            nodes: BTreeMap::new(),
            tasks: BTreeMap::new(),
        }
    }

    async fn tag(&mut self, line: &LogLine) -> Vec<u8> {
        let mut prefix = String::from_iter(line.timestamp.iter().map(|time| format!("{time} ")));
        if !self.raw {
            let node = self.node(line.detail("com.docker.swarm.node.id")).await;
            let (name, slot) = match self.requests_of.clone() {
                Some(service) => (service, 0),
                None => self.task(line.detail("com.docker.swarm.task.id")).await,
            };
            prefix +=
                &self.palette.paint(COLOURS[slot % COLOURS.len()], &format!("{name}@{node} | "));
        }
        [prefix.as_bytes(), &line.text].concat()
    }

    async fn node(&mut self, id: &str) -> String {
        if let Some(name) = self.nodes.get(id) {
            return name.clone();
        }
        let name = match self.client.node(id).await {
            Ok(node) => node.description.hostname.clone(),
            // The node may have been removed, so fall back to its id.
            Err(_) => short_id(id),
        };
        self.nodes.insert(id.to_owned(), name.clone());
        name
    }

    async fn task(&mut self, id: &str) -> (String, usize) {
        if let Some(known) = self.tasks.get(id) {
            return known.clone();
        }
        let known = self.fetch_task(id).await.unwrap_or_else(|| (short_id(id), 0));
        self.tasks.insert(id.to_owned(), known.clone());
        known
    }

    async fn fetch_task(&self, id: &str) -> Option<(String, usize)> {
        let task = self.client.task(id).await.ok()?;
        let service = self.client.service(&task.service_id).await.ok()?;
        let name = service.name().to_owned();
        Some(match task.slot {
            Some(slot) => (format!("{name}.{slot}"), usize::try_from(slot).unwrap_or_default()),
            None => (name, 0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_are_returned() {
        let mut buffer =
            BytesMut::from(&[1, 0, 0, 0, 0, 0, 0, 3, b'a', b'b', b'\n', 2, 0, 0, 0][..]);
        let (stream, payload) = next_frame(&mut buffer).unwrap().unwrap();
        assert_eq!((stream, &payload[..]), (1, &b"ab\n"[..]));
        assert_eq!(next_frame(&mut buffer), Ok(None), "incomplete header");
        buffer.extend_from_slice(&[0, 0, 0, 2, b'x']);
        assert_eq!(next_frame(&mut buffer), Ok(None), "incomplete payload");
        buffer.extend_from_slice(b"\n");
        assert_eq!(next_frame(&mut buffer).unwrap().unwrap().0, 2);
    }

    #[test]
    fn malformed_frames_are_rejected_before_buffering() {
        let mut huge = BytesMut::from(&[1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff][..]);
        assert!(next_frame(&mut huge).is_err());
        let mut odd = BytesMut::from(&b"{\"message\":"[..]);
        assert!(next_frame(&mut odd).is_err());
    }

    #[test]
    fn since_accepts_timestamp_or_duration() {
        assert_eq!(since_time("2026-01-31T12:00:00Z"), Ok("2026-01-31T12:00:00Z".to_owned()));
        assert!(since_time("10m").unwrap().parse::<u64>().is_ok());
        assert!(since_time("yesterday").is_err());
    }
}
