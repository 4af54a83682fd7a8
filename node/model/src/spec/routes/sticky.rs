//! The labels `loadbalancer.sticky.cookie.*`, which define the cookie of sticky sessions.

use std::collections::BTreeMap;

use super::middleware::{is_false, is_true};

pub(super) const PREFIX: &str = "loadbalancer.sticky";
const MAX_VALUE_BYTES: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StickyCookie {
    /// `None` selects a name that is unique to the service.
    pub name: Option<String>,
    /// The text that follows the value in `Set-Cookie`, such as `; Path=/`.
    pub attributes: String,
}

/// Reads the cookie from the settings of a Traefik service. Any of its options enables it.
pub(super) fn read(settings: &BTreeMap<String, &str>) -> Result<Option<StickyCookie>, String> {
    let (mut is_enabled, mut name, mut path, mut attributes) = (false, None, "/", String::new());
    for (label, &value) in settings {
        let Some(option) = label.strip_prefix(PREFIX) else { continue };
        let consists_of = |signs: &str| {
            (1..=MAX_VALUE_BYTES).contains(&value.len())
                && value.chars().all(|ch| ch.is_ascii_alphanumeric() || signs.contains(ch))
        };
        let is_same_site = ["none", "lax", "strict"].contains(&value.to_ascii_lowercase().as_str());
        match option {
            "" | ".cookie" if is_false(value) => return Ok(None),
            ".cookie.secure" if is_true(value) => attributes += "; Secure",
            ".cookie.httponly" if is_true(value) => attributes += "; HttpOnly",
            "" | ".cookie" if is_true(value) || matches!(value, "" | "{}") => {}
            ".cookie.secure" | ".cookie.httponly" if is_false(value) => {}
            ".cookie.name" if consists_of("!#$%&'*+-.^_`|~") => name = Some(value.to_owned()),
            ".cookie.path" if value.starts_with('/') && consists_of("/-._~%:@+") => path = value,
            ".cookie.domain" if consists_of("-.") => attributes += &format!("; Domain={value}"),
            ".cookie.samesite" if is_same_site => attributes += &format!("; SameSite={value}"),
            ".cookie.maxage" if value == "0" => {}
            ".cookie.maxage" if value.parse::<i64>().is_ok() => {
                attributes += &format!("; Max-Age={value}")
            }
            _ => return Err(format!("{label}={value:?}: expected {}", expected(option))),
        }
        is_enabled = true;
    }
    // Browsers reject such a cookie unless it is secure.
    if attributes.to_ascii_lowercase().contains("; samesite=none")
        && !attributes.contains("; Secure")
    {
        attributes += "; Secure";
    }
    Ok(is_enabled.then(|| StickyCookie { name, attributes: format!("; Path={path}{attributes}") }))
}

fn expected(option: &str) -> &'static str {
    match option {
        "" | ".cookie" | ".cookie.secure" | ".cookie.httponly" => "true or false",
        ".cookie.name" => "a cookie name without spaces or separators",
        ".cookie.path" => "a plain path that begins with /",
        ".cookie.domain" => "a DNS name",
        ".cookie.samesite" => "none, lax or strict",
        ".cookie.maxage" => "a number of seconds",
        _ => "one of the cookie options name, path, domain, maxage, secure, httponly and samesite",
    }
}
