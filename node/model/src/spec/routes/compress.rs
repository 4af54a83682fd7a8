//! The options of the `compress` middleware, and its choice of a content coding (RFC 9110, section 12.5.3).
//!
//! Brotli is not implemented. `encodings` may list it, and clients then get one of the others.

use std::cmp::Reverse;

use super::middleware::{is_false, is_true, list};

/// The highest quality value, in thousandths.
const MAX_QUALITY: u32 = 1_000;
/// The prefixes of the media types of streams whose messages the client must be able to read one by one.
const STREAM_TYPES: [&str; 2] = ["application/grpc", "text/event-stream"];
/// The prefixes of media types that are compressed already.
const COMPRESSED_TYPES: [&str; 17] = [
    "application/gzip",
    "application/vnd.rar",
    "application/x-7z-compressed",
    "application/x-bzip2",
    "application/x-gzip",
    "application/x-xz",
    "application/zip",
    "application/zstd",
    "audio/",
    "font/woff",
    "image/avif",
    "image/gif",
    "image/heic",
    "image/jp",
    "image/png",
    "image/webp",
    "video/",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Zstd,
    Gzip,
}

impl Encoding {
    /// The name in `Accept-Encoding` and `Content-Encoding`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
        }
    }

    fn parse(name: &str) -> Result<Self, String> {
        match name.to_ascii_lowercase().as_str() {
            "zstd" => Ok(Self::Zstd),
            "gzip" => Ok(Self::Gzip),
            _ => Err(format!("shoal does not support the encoding {name:?}: use zstd or gzip")),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compress {
    /// In the order of preference.
    encodings: Vec<Encoding>,
    /// The encoding for a client that sends no `Accept-Encoding`, or a wildcard.
    default_encoding: Option<Encoding>,
    /// If this is not empty, only these media types are compressed.
    included_types: Vec<String>,
    excluded_types: Vec<String>,
    /// A body that is known to be shorter is not compressed.
    pub min_bytes: u64,
}

impl Compress {
    /// Reads the options by their lowercase names. Returns `None` for `compress=false`.
    ///
    /// # Errors
    /// An option is unknown or invalid.
    pub(super) fn read<'a>(
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Option<Self>, String> {
        let mut compress = Self {
            encodings: vec![Encoding::Zstd, Encoding::Gzip],
            default_encoding: None,
            included_types: Vec::new(),
            excluded_types: Vec::new(),
            min_bytes: 1_024,
        };
        for (option, value) in options {
            let media_types = || list(value).iter().map(|item| media_type(item)).collect();
            match option {
                "" if is_false(value) => return Ok(None),
                "" if is_true(value) || value.is_empty() => {}
                "" => return Err("it must be true or false".to_owned()),
                "encodings" => compress.encodings = parse_encodings(value)?,
                "defaultencoding" if value.is_empty() => {}
                "defaultencoding" => compress.default_encoding = Some(Encoding::parse(value)?),
                "includedcontenttypes" => compress.included_types = media_types(),
                "excludedcontenttypes" => compress.excluded_types = media_types(),
                "minresponsebodybytes" => {
                    compress.min_bytes = value.parse().map_err(|_| {
                        format!("minResponseBodyBytes is {value:?}, which is not a whole number")
                    })?;
                }
                other => return Err(format!("shoal does not know the option {other:?}")),
            }
        }
        if !compress.included_types.is_empty() && !compress.excluded_types.is_empty() {
            return Err("set only one of includedContentTypes and excludedContentTypes".to_owned());
        }
        Ok(Some(compress))
    }

    /// Chooses the encoding from the items of a request's `Accept-Encoding`, which has none only if the header is missing.
    /// The client's quality values come first, and the order of `encodings` breaks ties.
    pub fn negotiate(&self, accepted: &[&str]) -> Option<Encoding> {
        if accepted.is_empty() {
            return self.default_encoding;
        }
        let quality = |name: &str| accepted.iter().find_map(|item| quality_of(item, name));
        let rank = |encoding: &Encoding| match quality(encoding.name()) {
            Some(named) => (named, true, false),
            None => (quality("*").unwrap_or(0), false, self.default_encoding == Some(*encoding)),
        };
        let best = self.encodings.iter().min_by_key(|encoding| Reverse(rank(encoding)))?;
        let (best_quality, ..) = rank(best);
        (best_quality > 0 && best_quality >= quality("identity").unwrap_or(0)).then_some(*best)
    }

    /// Whether a request with this `Content-Type` never gets a compressed response.
    pub fn excludes(&self, content_type: &str) -> bool {
        let kind = media_type(content_type);
        STREAM_TYPES.iter().any(|prefix| kind.starts_with(prefix))
            || self.excluded_types.contains(&kind)
    }

    /// Whether a response with this `Content-Type` is compressed.
    pub fn applies_to(&self, content_type: &str) -> bool {
        let kind = media_type(content_type);
        let is_wanted = if self.included_types.is_empty() {
            !COMPRESSED_TYPES.iter().any(|prefix| kind.starts_with(prefix))
        } else {
            self.included_types.contains(&kind)
        };
        is_wanted && !self.excludes(content_type)
    }
}

fn parse_encodings(value: &str) -> Result<Vec<Encoding>, String> {
    let mut names = list(value);
    names.retain(|name| !name.eq_ignore_ascii_case("br"));
    if names.is_empty() {
        return Err("shoal has no Brotli, so encodings must list zstd or gzip".to_owned());
    }
    names.iter().map(|name| Encoding::parse(name)).collect()
}

/// Returns a `Content-Type` in lower case, and without its parameters.
fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns the quality of an item such as `gzip;q=0.5` in thousandths, if it names this coding. An invalid one counts as 0.
fn quality_of(item: &str, name: &str) -> Option<u32> {
    let (coding, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
    if !coding.trim().eq_ignore_ascii_case(name) {
        return None;
    }
    let value = parameter.trim().strip_prefix(['q', 'Q']).and_then(|rest| rest.strip_prefix('='));
    let (whole, fraction) =
        value.map_or(("0", ""), |value| value.split_once('.').unwrap_or((value, "")));
    let thousandths = format!("{whole}{fraction:0<3.3}").parse().unwrap_or(0);
    Some(MAX_QUALITY.min(thousandths))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(options: &[(&'static str, &'static str)]) -> Compress {
        Compress::read(options.iter().copied()).unwrap().unwrap()
    }

    fn chosen(compress: &Compress, header: &str) -> &'static str {
        let items = Vec::from_iter(header.split(','));
        compress.negotiate(&items).map_or("identity", Encoding::name)
    }

    #[test]
    fn the_clients_quality_values_come_before_the_order_of_the_encodings() {
        for (header, expected) in [
            ("gzip, deflate, br, zstd", "zstd"),
            ("GZIP", "gzip"),
            ("zstd;q=0.5, gzip; Q=0.501", "gzip"),
            ("zstd;q=0.9, gzip;q=0.25", "zstd"),
            ("zstd;q=0, *", "gzip"),
            ("gzip, *", "gzip"),
            ("*", "zstd"),
            ("*;q=0", "identity"),
            ("gzip;q=0.000", "identity"),
            ("gzip;q=high", "identity"),
            ("gzip;q=0.5, identity", "identity"),
            ("br", "identity"),
            ("", "identity"),
        ] {
            assert_eq!(chosen(&of(&[]), header), expected, "{header}");
        }
        assert_eq!(chosen(&of(&[("encodings", "br, gzip, zstd")]), "zstd, br, gzip"), "gzip");
        assert_eq!(chosen(&of(&[("encodings", "gzip")]), "zstd"), "identity");
    }

    #[test]
    fn the_default_encoding_serves_a_missing_header_and_a_wildcard() {
        let compress = of(&[("defaultencoding", "gzip")]);
        assert_eq!((of(&[]).negotiate(&[]), compress.negotiate(&[])), (None, Some(Encoding::Gzip)));
        assert_eq!((chosen(&compress, "*"), chosen(&compress, "")), ("gzip", "identity"));
    }

    #[test]
    fn streams_are_never_compressed_and_compressed_formats_only_on_request() {
        let excluding = of(&[("excludedcontenttypes", "Text/CSV, text/xml")]);
        let including = of(&[("includedcontenttypes", "image/png,text/event-stream")]);
        for (content_type, expected) in [
            ("text/html; charset=utf-8", [true, true, false]),
            ("image/svg+xml", [true, true, false]),
            ("", [true, true, false]),
            ("text/csv ; header=present", [true, false, false]),
            ("IMAGE/PNG", [false, false, true]),
            ("text/event-stream", [false; 3]),
            ("application/grpc+proto", [false; 3]),
        ] {
            let all = [&of(&[]), &excluding, &including];
            assert_eq!(
                all.map(|compress| compress.applies_to(content_type)),
                expected,
                "{content_type}"
            );
        }
    }

    #[test]
    fn invalid_options_are_named() {
        for (option, value, expected) in [
            ("", "yes", "true or false"),
            ("encodings", "br", "no Brotli"),
            ("encodings", "gzip,lzma", "\"lzma\""),
            ("minresponsebodybytes", "1k", "whole number"),
            ("includedcontenttypes", "text/html", "only one"),
            ("level", "9", "\"level\""),
        ] {
            let options = [("excludedcontenttypes", "text/csv"), (option, value)];
            let error = Compress::read(options).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
