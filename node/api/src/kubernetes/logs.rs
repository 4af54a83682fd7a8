//! The log of a pod's container, and the engine's framing of a container's output.

use axum::body::Body;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use futures_util::{TryStreamExt, future};
use membership::time::Wall;
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::view::Location;
use shoal_model::io::runtime::STOPPING_SUFFIX;
use shoal_system::clock::wall_now;

use super::Call;
use super::pod_host::{self, Container};
use crate::backend::{LogFrame, LogOptions};

const HEADER_BYTES: usize = 8;
pub(super) const STDOUT: u8 = 1;

/// Separates standard output and standard error. The engine puts a header before each chunk, except with a terminal.
#[derive(Debug, Default)]
pub(super) struct Demultiplexer {
    header: Vec<u8>,
    stream: u8,
    remaining: u64,
}

impl Demultiplexer {
    pub(super) fn new(has_terminal: bool) -> Self {
        Self {
            header: Vec::new(),
            stream: STDOUT,
            remaining: if has_terminal { u64::MAX } else { 0 },
        }
    }

    /// Returns the pieces of output in the next bytes, each with the number of its stream.
    pub(super) fn split<'a>(&mut self, mut bytes: &'a [u8]) -> Vec<(u8, &'a [u8])> {
        let mut pieces = Vec::new();
        while let Some((first, rest)) = bytes.split_first() {
            if self.remaining > 0 {
                let (piece, rest) = bytes.split_at(
                    usize::try_from(self.remaining)
                        .map_or(bytes.len(), |remaining| remaining.min(bytes.len())),
                );
                pieces.push((self.stream, piece));
                self.remaining -= piece.len() as u64;
                bytes = rest;
                continue;
            }
            self.header.push(*first);
            bytes = rest;
            if let Ok([stream, _, _, _, length @ ..]) =
                <[u8; HEADER_BYTES]>::try_from(self.header.as_slice())
            {
                self.stream = stream;
                self.remaining = u32::from_be_bytes(length).into();
                self.header.clear();
            }
        }
        pieces
    }
}

pub(super) async fn serve(call: &Call) -> Result<Response, ApiFailure> {
    let number = |name: &str| {
        let parsed = call.params.get(name).map(str::parse::<u64>).transpose();
        parsed.map_err(|_| ApiFailure::bad_request(format!("{name} must be a number of 0 or more")))
    };
    let since_ms = match call.params.get("sinceTime") {
        Some(text) => {
            shoal_model::rfc3339::to_wall(text)
                .ok_or_else(|| ApiFailure::bad_request("sinceTime must be a time in RFC 3339"))?
                .0
        }
        None => number("sinceSeconds")?
            .map_or(0, |seconds| wall_now().0.saturating_sub(seconds.saturating_mul(1000))),
    };
    let tail = number("tailLines")?;
    let limit = number("limitBytes")?
        .map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let [follow, timestamps] = ["follow", "timestamps"].map(|name| call.params.flag(name));
    let since = Some(Wall(since_ms));
    let options = LogOptions { stdout: true, stderr: true, follow, since, until: None, tail };
    let location = pod_host::locate(call).await?;
    let body = match read_container(call, &location, &options, limit).await {
        Ok(body) => body,
        Err(failure) => {
            let mut text = Vec::new();
            for frame in read_saved(call, &location, &options).await.ok_or(failure)? {
                if timestamps {
                    text.extend(format!("{} ", frame.timestamp).into_bytes());
                }
                text.extend(frame.line);
            }
            text.truncate(limit);
            Body::from(text)
        }
    };
    let headers =
        [(header::CONTENT_TYPE, "text/plain"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, body).into_response())
}

/// A pod that has moved or outlived a power cut knows no previous attempt, so it gets its slot's latest failure.
async fn read_saved(
    call: &Call,
    location: &Location,
    options: &LogOptions,
) -> Option<Vec<LogFrame>> {
    let (_, key) = location.container(call.param("container")).ok()?;
    let attempt = if call.params.flag("previous") {
        location.previous.as_ref()
    } else {
        Some(location.current.as_ref()?)
    };
    // The route has checked the caller's role in the pod's namespace.
    let node = &call.api.node;
    let catalog = node.log_catalog(&node.service(location.slot.service).await?.name).await;
    let candidates = catalog.tasks.into_values().filter(|(task, _)| match attempt {
        Some((_, container)) => container.ends_with(&task.id.to_string()),
        None => {
            task.has_failed
                && (task.service, task.slot) == (location.slot.service, location.slot.slot)
        }
    });
    let (task, holders) = candidates.max_by_key(|(task, _)| task.created)?;
    Some(node.saved_output(task.id, &holders).await?.select(Some(&key), options))
}

async fn read_container(
    call: &Call,
    location: &Location,
    options: &LogOptions,
    mut allowed: usize,
) -> Result<Body, ApiFailure> {
    let container = Container::within(location, call)?;
    let (follow, timestamps) = (options.follow, call.params.flag("timestamps"));
    let tail = options.tail.map_or("all".to_owned(), |lines| lines.to_string());
    let query = format!(
        "stdout=1&stderr=1&follow={follow}&timestamps={timestamps}&tail={tail}&since={}",
        options.since.unwrap_or_default().0 / 1000
    );
    let request = async |suffix: &str| {
        let path = format!("/containers/{}{suffix}/logs?{query}", container.name);
        pod_host::send(&call.api, container.node, Method::GET, &path, None).await
    };
    let response = match request("").await {
        Err(failure) if failure.code == 400 => request(STOPPING_SUFFIX).await.map_err(|_| failure),
        result => result,
    }?;
    let mut output = Demultiplexer::new(container.has_terminal);
    let limited = response.into_body().into_data_stream().map_ok(move |bytes| {
        let mut text =
            Vec::from_iter(output.split(&bytes).into_iter().map(|(_, piece)| piece)).concat();
        let has_room = allowed > 0;
        text.truncate(allowed);
        allowed -= text.len();
        (has_room, text)
    });
    let text =
        limited.try_take_while(|(is_open, _)| future::ok(*is_open)).map_ok(|(_, piece)| piece);
    Ok(Body::from_stream(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_the_same_wherever_the_input_is_split() {
        let input = b"\x01\0\0\0\0\0\0\x02ab\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x01c";
        for size in 1..input.len() {
            let mut output = Demultiplexer::new(false);
            let pieces = input.chunks(size).flat_map(|chunk| output.split(chunk));
            let bytes = Vec::from_iter(
                pieces.flat_map(|(stream, piece)| piece.iter().map(move |byte| (stream, *byte))),
            );
            assert_eq!(bytes, [(1, b'a'), (1, b'b'), (2, b'c')]);
        }
        assert_eq!(Demultiplexer::new(true).split(input), [(STDOUT, &input[..])]);
    }
}
