//! URLs with the variables of nginx, such as `https://$host/login?rd=$escaped_request_uri` or `/$2`.

use percent_encoding::{AsciiSet, utf8_percent_encode};

use super::pattern::MAX_BYTES;
use crate::percent::{COMPONENT, url_encode};

/// Each variable can be as long as a request's head, so their number bounds the size of the result.
pub(super) const MAX_VARIABLES: usize = 16;
/// What is encoded when a captured part of the path is inserted into a query, and into a path.
const IN_QUERY: AsciiSet = without(COMPONENT, b"%/:@,");
const IN_PATH: AsciiSet = without(IN_QUERY, b"!$&'()*+;=[]");

const fn without(set: AsciiSet, bytes: &[u8]) -> AsciiSet {
    match bytes {
        [] => set,
        [first, rest @ ..] => without(set.remove(*first), rest),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlTemplate(Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    /// A group of the path's regular expression.
    Group(usize),
    Scheme,
    Host,
    /// A colon and the port, if the client named one.
    PortSuffix,
    Authority,
    Method,
    Path,
    QuestionMark,
    Query,
    Uri,
    EscapedUri,
}

/// The values of the variables for one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variables<'a> {
    pub scheme: &'a str,
    /// The host, with the port if the client named one.
    pub authority: &'a str,
    pub host: &'a str,
    pub method: &'a str,
    /// The path and the query.
    pub uri: &'a str,
    pub groups: &'a [&'a str],
}

impl Variables<'_> {
    pub fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, self.authority, self.uri)
    }
}

impl UrlTemplate {
    pub(super) fn literal(text: &str) -> Self {
        Self(vec![Part::Text(text.to_owned())])
    }

    /// # Errors
    /// The text is too long, or has an unknown variable or a character that no URL has.
    pub fn parse(text: &str) -> Result<Self, String> {
        check_url_text(text)?;
        if text.matches('$').count() > MAX_VARIABLES {
            return Err(format!("it has more than {MAX_VARIABLES} variables"));
        }
        let (mut parts, mut rest) = (Vec::new(), text);
        while let Some((before, variable)) = rest.split_once('$') {
            let (name, after) = split_variable(variable);
            parts.extend([Part::Text(before.to_owned()), parse_variable(name)?]);
            rest = after;
        }
        parts.push(Part::Text(rest.to_owned()));
        Ok(Self(parts))
    }

    pub fn expand(&self, values: &Variables<'_>) -> String {
        let (path, query) = values.uri.split_once('?').unwrap_or((values.uri, ""));
        let mut url = String::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => url += text,
                Part::Group(number) => {
                    // A part of the path must not add parameters to a query.
                    let encoded = if url.contains('?') { &IN_QUERY } else { &IN_PATH };
                    let group = values.groups.get(*number).copied().unwrap_or_default();
                    url.extend(utf8_percent_encode(group, encoded));
                }
                Part::Scheme => url += values.scheme,
                Part::Host => url += values.host,
                Part::PortSuffix => {
                    url += values.authority.strip_prefix(values.host).unwrap_or_default()
                }
                Part::Authority => url += values.authority,
                Part::Method => url += values.method,
                Part::Path => url += path,
                Part::QuestionMark if query.is_empty() => {}
                Part::QuestionMark => url.push('?'),
                Part::Query => url += query,
                Part::Uri => url += values.uri,
                Part::EscapedUri => url += &url_encode(values.uri),
            }
        }
        url
    }
}

pub(super) fn check_url_text(text: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>`".contains(&byte);
    if text.len() > MAX_BYTES || !text.bytes().all(is_allowed) {
        return Err(format!(
            "a URL has at most {MAX_BYTES} bytes, and its spaces and special characters are percent-encoded"
        ));
    }
    Ok(())
}

/// Splits the ASCII text after a `$` into the variable's name and the rest. The number of a group has one digit.
fn split_variable(text: &str) -> (&str, &str) {
    if let Some(braced) = text.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
        return braced;
    }
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return text.split_at(1);
    }
    let end = text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_');
    text.split_at(end.unwrap_or(text.len()))
}

fn parse_variable(name: &str) -> Result<Part, String> {
    Ok(match name {
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "host" => Part::Host,
        "port_suffix" => Part::PortSuffix,
        "http_host" | "best_http_host" => Part::Authority,
        "request_method" => Part::Method,
        "uri" => Part::Path,
        "is_args" => Part::QuestionMark,
        "args" | "query_string" => Part::Query,
        "request_uri" => Part::Uri,
        "escaped_request_uri" => Part::EscapedUri,
        _ => Part::Group(name.parse().map_err(|_| {
            format!("shoal does not know the variable ${name}: use $scheme, $host, $request_uri or a group such as $1")
        })?),
    })
}
