//! Request path normalisation, so that a rule cannot be bypassed with another spelling of the same path.
//!
//! `/%61dmin`, `/x/../admin` and `//admin` all become `/admin`, both for rules and for replicas. Sequences that only
//! some servers treat as a slash (`%2F`, a backslash) or as a path parameter (`;x`) are preserved, because other
//! servers depend on them. Path rules are then matched against both interpretations. A request is rejected if the two
//! would resolve to different directories. Repeated slashes within a path, as in an embedded URL, are treated alike.

/// Whether a byte means the same with and without percent-encoding (RFC 3986, section 2.3).
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Whether a byte is reserved (RFC 3986, section 2.2) or the percent sign, so that decoding it would change the
/// meaning.
fn is_reserved(byte: u8) -> bool {
    b":/?#[]@!$&'()*+,;=%".contains(&byte)
}

/// A request's path, normalised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    /// All interpretations of the path, starting with the one to forward to the replica. Never empty.
    readings: Vec<String>,
}

impl Path {
    /// Normalises a path. Returns `None` for invalid percent-encoding, a NUL byte, or dot segments that only some
    /// servers recognise.
    pub fn of(raw: &str) -> Option<Self> {
        // The first case is the asterisk form, as in `OPTIONS *`.
        if !raw.starts_with('/') || is_plain(raw) {
            return Some(Self { readings: vec![raw.to_owned()] });
        }
        Self::normalise(raw)
    }

    fn normalise(raw: &str) -> Option<Self> {
        let clean = without_dots(&unreserved_decoded(raw)?);
        let lenient = lenient(&clean)?;
        let mut readings = vec![clean.clone()];
        let merged = merge_slashes(&clean);
        for reading in [decoded(&merged), merged, lenient] {
            if !readings.contains(&reading) {
                readings.push(reading);
            }
        }
        Some(Self { readings })
    }

    /// Returns the path to forward to the replica.
    pub fn as_str(&self) -> &str {
        self.readings.first().map_or("", String::as_str)
    }

    /// Returns all interpretations of the path. A path rule matches if any of them does.
    pub fn readings(&self) -> &[String] {
        &self.readings
    }
}

/// Whether a path has no escapes, parameters, backslashes, or segments that are empty or start with a dot. Most paths
/// are plain, and normalisation does not change them.
fn is_plain(raw: &str) -> bool {
    let bytes = raw.as_bytes();
    !bytes.iter().any(|byte| matches!(byte, b'%' | b';' | b'\\'))
        && !bytes.windows(2).any(|pair| matches!(pair, [b'/', b'/' | b'.']))
}

/// Decodes the percent-escape at `at`.
fn escaped(bytes: &[u8], at: usize) -> Option<u8> {
    let digit = |at: usize| char::from(*bytes.get(at)?).to_digit(16);
    u8::try_from(digit(at + 1)? * 16 + digit(at + 2)?).ok()
}

/// Decodes unreserved characters, and uppercases the remaining escapes.
fn unreserved_decoded(raw: &str) -> Option<String> {
    let bytes = raw.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        if byte != b'%' {
            out.push(byte);
            at += 1;
            continue;
        }
        match escaped(bytes, at)? {
            0 => return None,
            plain if is_unreserved(plain) => out.push(plain),
            other => out.extend(percent_encoding::percent_encode_byte(other).bytes()),
        }
        at += 3;
    }
    String::from_utf8(out).ok()
}

/// Decodes everything except reserved characters. Returns the input unchanged if the result is not UTF-8.
fn decoded(clean: &str) -> String {
    let bytes = clean.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let plain = if byte == b'%' { escaped(bytes, at) } else { None };
        let plain = plain.filter(|plain| !is_reserved(*plain));
        out.push(plain.unwrap_or(byte));
        at += if plain.is_some() { 3 } else { 1 };
    }
    String::from_utf8(out).unwrap_or_else(|_| clean.to_owned())
}

/// Removes `.` and `..` (RFC 3986, section 5.2.4), and leading empty segments, after which servers may read a host name.
fn without_dots(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" if kept.is_empty() => {}
            "." => {}
            ".." => drop(kept.pop()),
            part => kept.push(part),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

fn merge_slashes(path: &str) -> String {
    let mut chars: Vec<char> = path.chars().collect();
    chars.dedup_by(|next, previous| *next == '/' && *previous == '/');
    chars.into_iter().collect()
}

/// Interprets the path like a server that also accepts encoded slashes and backslashes as separators, and strips path
/// parameters. Returns `None` if that reveals a dot segment.
fn lenient(clean: &str) -> Option<String> {
    let slashes = clean.replace("%2F", "/").replace("%5C", "/").replace('\\', "/");
    let semicolons = slashes.replace("%3B", ";");
    let parts: Vec<&str> =
        semicolons.split('/').map(|part| part.split(';').next().unwrap_or(part)).collect();
    if parts.iter().any(|part| matches!(*part, "." | "..")) {
        return None;
    }
    Some(decoded(&merge_slashes(&parts.join("/"))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_normalised() {
        for (raw, clean) in [
            ("/%61dmin", "/admin"),
            ("/x/../admin", "/admin"),
            ("//admin", "/admin"),
            ("/x/%2e%2E/admin/", "/admin/"),
            ("/../..", "/"),
            ("/a/./b/..", "/a/"),
            ("/fit/https://a.example//b//", "/fit/https://a.example//b//"),
            ("/x/..//admin", "/admin"),
            ("/", "/"),
            ("/a%20b/%c3%a4", "/a%20b/%C3%A4"),
            ("/api/queues/%2f/jobs", "/api/queues/%2F/jobs"),
            ("*", "*"),
        ] {
            assert_eq!(Path::of(raw).unwrap().as_str(), clean, "{raw}");
        }
        // Malformed or ambiguous paths are rejected.
        for raw in ["/%", "/%4", "/%zz", "/a%00b", "/x%2f..%2fadmin", "/x/..;/admin", "/x\\..\\y"] {
            assert_eq!(Path::of(raw), None, "{raw}");
        }
    }

    #[test]
    fn rules_see_every_interpretation_of_a_path() {
        let readings = |raw: &str| Path::of(raw).unwrap().readings().to_vec();
        assert_eq!(readings("/admin"), ["/admin"]);
        assert_eq!(readings("/a%20b"), ["/a%20b", "/a b"]);
        assert_eq!(readings("/a//b"), ["/a//b", "/a/b"]);
        for raw in ["/%2Fadmin", "/;x/admin", "/admin;x", "/%5cadmin"] {
            assert!(readings(raw).iter().any(|reading| reading == "/admin"), "{raw}");
        }
    }

    proptest! {
        #[test]
        fn plain_paths_need_no_normalisation(raw in "/[a./%;2F\\\\ä]{0,6}") {
            prop_assert_eq!(Path::of(&raw), Path::normalise(&raw));
        }

        #[test]
        fn normalisation_is_idempotent(raw in "/[a./%;2eEfF5cC\\\\ä]{0,30}") {
            if let Some(path) = Path::of(&raw) {
                prop_assert_eq!(Path::of(path.as_str()), Some(path.clone()));
                let stays = |one: &String| !one.split('/').any(|part| part == "..");
                prop_assert!(path.readings().iter().all(stays));
            }
        }
    }
}
