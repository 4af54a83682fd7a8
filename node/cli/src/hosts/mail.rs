//! Checks the contact address for Let's Encrypt, which creates no account for some. This module does no IO.

/// Let's Encrypt lists these by name.
const REFUSED_DOMAINS: [&str; 3] = ["example.com", "example.net", "example.org"];
/// It also requires a public suffix. These are reserved, or common in private networks.
const PRIVATE_SUFFIXES: [&str; 10] = [
    "corp",
    "example",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "test",
];

pub(super) fn parse(text: &str) -> Result<String, String> {
    if text.starts_with("root@") {
        return Err(
            "this looks like an ssh destination: put an email address before the hosts".to_owned()
        );
    }
    check(text).map(|()| text.to_owned())
}

pub(super) fn check(text: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"@,?#<>".contains(&byte);
    let domain = match text.split_once('@') {
        Some((user, domain)) if !user.is_empty() && user.bytes().all(is_allowed) => {
            domain.to_ascii_lowercase()
        }
        _ => return Err("expected your email address, in ASCII".to_owned()),
    };
    if REFUSED_DOMAINS.contains(&domain.as_str()) || !is_public(&domain) {
        return Err(format!(
            "Let's Encrypt refuses addresses at '{domain}': give your own email address"
        ));
    }
    Ok(())
}

fn is_public(domain: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let Some((_, suffix)) = domain.rsplit_once('.') else { return false };
    domain.split('.').all(is_label)
        && suffix.starts_with(|first: char| first.is_ascii_alphabetic())
        && !PRIVATE_SUFFIXES.contains(&suffix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_never_get_an_account_are_refused() {
        for address in ["ops+tls@mail.example.org", "Ops@Example-Shop.co.uk", "a@xn--p1ai.xn--p1ai"]
        {
            assert_eq!(parse(address).as_deref(), Ok(address));
        }
        for address in [
            "you@example.org",
            "you@EXAMPLE.com",
            "you@shop.example",
            "you@shop.org.",
            "you@shop.org,me@shop.org",
            "jörg@shop.org",
            "@shop.org",
            "YOUR_EMAIL",
            "ubuntu@h0",
            "ubuntu@192.0.2.1",
            "root@h0.shop.org",
        ] {
            assert!(parse(address).is_err(), "{address}");
        }
    }
}
