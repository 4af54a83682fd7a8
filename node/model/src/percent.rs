//! Percent-encoding of the parts of a URL.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but the unreserved characters (RFC 3986, section 2.3).
pub const COMPONENT: AsciiSet =
    NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Encodes a path segment, a query value or a part of a login.
pub fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, &COMPONENT).to_string()
}
