//! Compresses responses for the `compress` middleware.
//!
//! Nothing is held back: the encoder is flushed whenever the replica has sent no more. For the same reason a body of unknown
//! length is compressed however short it turns out to be. A worker's other connections get a turn after each slice.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::write::GzEncoder;
use futures_util::{FutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use shoal_model::spec::routes::compress::{Compress, Encoding};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::{BodyError, ResponseBody, empty_body};
use super::head::list_items;

/// Maximum number of responses that a node compresses at once. Each encoder takes several hundred KiB for as long as its
/// client reads, so further responses are sent as they are.
const MAX_ENCODERS: usize = 256;
/// The input that is compressed without a pause.
const SLICE_BYTES: usize = 32 * 1024;
/// Low levels, because the threads that compress also serve all other routes.
const GZIP_LEVEL: u32 = 3;
const ZSTD_LEVEL: i32 = 1;
/// A window of 128 KiB.
const ZSTD_WINDOW_LOG: u32 = 17;
/// The headers that are true only of the replica's own bytes.
const OUTDATED_HEADERS: [&str; 6] =
    ["accept-ranges", "content-digest", "content-length", "content-md5", "digest", "repr-digest"];

/// Limits the encoders of all workers together.
pub(super) struct EncoderLimit(Arc<Semaphore>);

impl Default for EncoderLimit {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_ENCODERS)))
    }
}

/// A `compress` middleware that a request has passed.
pub(super) struct Compression {
    options: Arc<Compress>,
    /// `None` if this request must get the replica's bytes.
    encoding: Option<Encoding>,
    /// The client revalidates a copy with a weak `ETag`, such as a compressed one.
    has_weak_validator: bool,
    limit: Arc<Semaphore>,
}

impl Compression {
    pub(super) fn negotiate(
        options: &Arc<Compress>,
        request: &Parts,
        limit: &EncoderLimit,
    ) -> Self {
        let headers = &request.headers;
        let items = list_items(headers, header::ACCEPT_ENCODING);
        let accepted = Vec::from_iter(items.map(|item| str::from_utf8(item).unwrap_or_default()));
        let is_exempt = request.method == Method::HEAD
            || forbids_transform(headers)
            || options.excludes(content_type(headers));
        Self {
            options: Arc::clone(options),
            encoding: if is_exempt { None } else { options.negotiate(&accepted) },
            has_weak_validator: list_items(headers, header::IF_NONE_MATCH)
                .any(|tag| tag.starts_with(b"W/")),
            limit: Arc::clone(&limit.0),
        }
    }

    /// Compresses the response if it qualifies, and tells caches that it depends on `Accept-Encoding`.
    pub(super) fn apply(self, response: &mut Response<ResponseBody>) {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return;
        }
        let is_listed = |name: &[u8]| name == b"*" || name.eq_ignore_ascii_case(b"accept-encoding");
        if !list_items(response.headers(), header::VARY).any(is_listed) {
            response
                .headers_mut()
                .append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let Some(encoding) = self.encoding else { return };
        // A cache applies a 304 only to the copy that has the same validator.
        if response.status() == StatusCode::NOT_MODIFIED && self.has_weak_validator {
            weaken_etag(response.headers_mut());
        }
        if !self.qualifies(response) {
            return;
        }
        let Ok(permit) = self.limit.try_acquire_owned() else { return };
        // This fails only without memory, and the client can use the response as it is.
        let Ok(encoder) = Encoder::new(encoding) else { return };
        let headers = response.headers_mut();
        for name in OUTDATED_HEADERS {
            headers.remove(name);
        }
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
        weaken_etag(headers);
        let body = CompressedBody {
            source: std::mem::replace(response.body_mut(), empty_body()),
            encoder,
            input: Bytes::new(),
            phase: Phase::Flushed,
            _permit: permit,
        };
        let frames = stream::try_unfold(body, CompressedBody::next_frame);
        *response.body_mut() = ResponseBody::new(StreamBody::new(frames));
    }

    fn qualifies(&self, response: &Response<ResponseBody>) -> bool {
        let (headers, length) = (response.headers(), response.body().size_hint().exact());
        // The statuses without content, and 206, whose offsets count the replica's bytes.
        !matches!(response.status().as_u16(), 204..=206 | 304)
            && length.is_none_or(|length| length >= self.options.min_bytes.max(1))
            && !headers.contains_key(header::CONTENT_ENCODING)
            && !headers.contains_key(header::CONTENT_RANGE)
            && !forbids_transform(headers)
            && self.options.applies_to(content_type(headers))
    }
}

fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE);
    value.and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn forbids_transform(headers: &HeaderMap) -> bool {
    list_items(headers, header::CACHE_CONTROL)
        .any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

/// A strong validator promises the same bytes, so a client could resume a compressed download with the replica's ranges.
fn weaken_etag(headers: &mut HeaderMap) {
    if let Some(tag) = headers.get_mut(header::ETAG)
        && !tag.as_bytes().starts_with(b"W/")
        && let Ok(weak) = HeaderValue::from_bytes(&[&b"W/"[..], tag.as_bytes()].concat())
    {
        *tag = weak;
    }
}

enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

impl Encoder {
    fn new(encoding: Encoding) -> io::Result<Self> {
        Ok(match encoding {
            Encoding::Gzip => {
                Self::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL)))
            }
            Encoding::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
                encoder.window_log(ZSTD_WINDOW_LOG)?;
                Self::Zstd(encoder)
            }
        })
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.try_finish(),
            Self::Zstd(encoder) => encoder.do_finish(),
        }
    }

    fn take_output(&mut self) -> Bytes {
        let output = match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        };
        Bytes::from(std::mem::take(output))
    }
}

struct CompressedBody {
    source: ResponseBody,
    encoder: Encoder,
    /// The part of the source's last frame that is not compressed yet.
    input: Bytes,
    phase: Phase,
    _permit: OwnedSemaphorePermit,
}

enum Phase {
    /// The output so far decodes to all the input so far.
    Flushed,
    Buffering,
    /// The source has ended. Its trailers follow the last output.
    Finished(Option<Frame<Bytes>>),
}

impl CompressedBody {
    /// An error of the source leaves the encoding unfinished, so that the client cannot take a part for the whole.
    async fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, BodyError> {
        loop {
            let output = self.encoder.take_output();
            if !output.is_empty() {
                return Ok(Some((Frame::data(output), self)));
            }
            if let Phase::Finished(trailers) = &mut self.phase {
                let trailers = trailers.take();
                return Ok(trailers.map(|trailers| (trailers, self)));
            }
            if self.input.is_empty() {
                self.read_source().await?;
            } else {
                let slice = self.input.split_to(self.input.len().min(SLICE_BYTES));
                self.encoder.writer().write_all(&slice)?;
                self.phase = Phase::Buffering;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Takes the source's next frame. Flushes the encoder instead if that would mean waiting with unsent input.
    async fn read_source(&mut self) -> Result<(), BodyError> {
        let next = if matches!(self.phase, Phase::Flushed) {
            self.source.frame().await
        } else if let Some(ready) = self.source.frame().now_or_never() {
            ready
        } else {
            self.encoder.writer().flush()?;
            self.phase = Phase::Flushed;
            return Ok(());
        };
        match next.transpose()?.map(Frame::into_data) {
            Some(Ok(data)) => self.input = data,
            end => {
                self.encoder.finish()?;
                self.phase = Phase::Finished(end.and_then(Result::err));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use shoal_model::spec::routes::middleware::Middleware;

    use super::*;
    use crate::http::body::text;

    fn apply(limit: &EncoderLimit, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        let Ok(Middleware::Compress(options)) = Middleware::parse("compress", [].into()) else {
            panic!("the middleware needs no option");
        };
        let request = Request::get("/").header("accept-encoding", "zstd").body(()).unwrap();
        Compression::negotiate(&options, &request.into_parts().0, limit).apply(&mut response);
        response
    }

    #[test]
    fn responses_beyond_the_limit_are_sent_as_they_are() {
        let limit = EncoderLimit(Arc::new(Semaphore::new(1)));
        let respond = || apply(&limit, text(StatusCode::OK, "a".repeat(2_000)));
        let first = respond();
        assert!(first.headers().contains_key(header::CONTENT_ENCODING));
        assert!(!respond().headers().contains_key(header::CONTENT_ENCODING));
        drop(first);
        assert!(respond().headers().contains_key(header::CONTENT_ENCODING));
    }

    #[tokio::test]
    async fn trailers_follow_the_end_of_the_encoding() {
        let trailers = HeaderMap::from_iter([(header::ETAG, HeaderValue::from_static("late"))]);
        let frames = [Frame::data(Bytes::from("data")), Frame::trailers(trailers.clone())];
        let body = StreamBody::new(stream::iter(frames.map(Ok::<_, BodyError>)));
        let response = apply(&EncoderLimit::default(), Response::new(ResponseBody::new(body)));
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers(), Some(&trailers));
        assert_eq!(zstd::decode_all(&collected.to_bytes()[..]).unwrap(), b"data");
    }
}
