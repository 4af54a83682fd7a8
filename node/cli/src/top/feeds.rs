//! The background requests of the interactive `shoal top`: usage samples and a service's log.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use shoal_wire::v1::{Load, Member};
use tokio::sync::mpsc::Sender;

use super::state::LogLine;
use super::usage::Usage;
use crate::client::{Client, url_encode};
use crate::exit::Failure;
use crate::output::short_id;
use crate::service::logs::next_frame;

pub(super) const LOAD: &str = "/shoal/v1/load";
/// Interval between the first two samples. It is short, trading accuracy for a quick start.
pub(super) const FIRST_INTERVAL: Duration = Duration::from_millis(700);
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Number of past lines read from each replica.
const TAIL: usize = 200;
/// Longer lines of a service with a TTY are split.
const MAX_RAW_LINE_BYTES: usize = 16 * 1024;

/// The usage and the names of the hosts that are down, or the reason why they are unavailable.
pub(super) type Sample = Result<(Usage, Vec<String>), String>;

/// Sends samples until the receiver is dropped. A failed request is retried, so `top` outlives a restart of its node.
pub(super) async fn sample(client: Client, mut before: Load, samples: Sender<Sample>) {
    tokio::time::sleep(FIRST_INTERVAL).await;
    loop {
        let responses = tokio::try_join!(
            client.get_as::<Load>(LOAD),
            client.services_with_counts(),
            client.get_as::<Vec<Member>>("/shoal/v1/members")
        );
        let sample = responses.map(|(now, services, members)| {
            let usage = Usage::from_samples(&before, &now, &services);
            before = now;
            let down = members.into_iter().filter(|member| member.state == "down");
            (usage, down.map(|member| member.name).collect())
        });
        if samples.send(sample.map_err(|error| format!("Retrying: {error}"))).await.is_err() {
            return;
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Sends a service's log lines. If the stream ends, the last line gives the reason.
pub(super) async fn follow_logs(client: Client, service: String, lines: Sender<LogLine>) {
    let reason = match read_logs(&client, &service, &lines).await {
        Ok(()) => "the node closed the stream".to_owned(),
        Err(failure) => failure.to_string(),
    };
    // "~" sorts after every timestamp.
    let text = format!("The log ended: {reason}");
    let _ = lines.send(LogLine { time: "~".to_owned(), text, ..LogLine::default() }).await;
}

async fn read_logs(client: &Client, service: &str, lines: &Sender<LogLine>) -> Result<(), Failure> {
    let path = format!("/services/{}", url_encode(service));
    let tty = client.service(service).await?.fields().container().tty;
    let query = format!("stdout=1&stderr=1&follow=1&timestamps=1&details=1&tail={TAIL}");
    let mut stream = client.stream(&format!("{path}/logs?{query}")).await?;
    let mut replicas: BTreeMap<String, String> = BTreeMap::new();
    let mut buffer = BytesMut::new();
    while let Some(frame) = stream.frame().await {
        let frame = frame.map_err(|error| Failure::failed(error.to_string()))?;
        buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        while let Some(payload) =
            if tty { next_line(&mut buffer) } else { next_frame(&mut buffer)?.map(|frame| frame.1) }
        {
            let payload = String::from_utf8_lossy(&payload);
            let payload = payload.trim_end_matches(['\r', '\n']);
            let mut line = LogLine { text: payload.to_owned(), ..LogLine::default() };
            if !tty && let Some((time, task, text)) = split_prefix(payload) {
                if !replicas.contains_key(task) {
                    replicas.insert(task.to_owned(), replica_name(client, service, task).await);
                }
                line = LogLine {
                    time: time.to_owned(),
                    replica: replicas[task].clone(),
                    text: text.to_owned(),
                };
            }
            if lines.send(line).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn next_line(buffer: &mut BytesMut) -> Option<BytesMut> {
    let end = buffer.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
    let end = end.or((buffer.len() >= MAX_RAW_LINE_BYTES).then_some(buffer.len()))?;
    Some(buffer.split_to(end))
}

/// Splits a line into its timestamp, task id and text.
fn split_prefix(line: &str) -> Option<(&str, &str, &str)> {
    let (time, rest) = line.split_once(' ')?;
    let (details, text) = rest.split_once(' ')?;
    Some((time, details.rsplit_once("task.id=")?.1, text))
}

async fn replica_name(client: &Client, service: &str, task: &str) -> String {
    let found = client.task(task).await.unwrap_or_default();
    let slot = found.slot.map_or_else(|| short_id(task), |slot| slot.to_string());
    format!("{service}.{slot}")
}
