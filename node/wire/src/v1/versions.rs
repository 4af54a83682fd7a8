//! How a client and a node learn each other's version without a request of its own.
//!
//! Each side names itself in a standard header, and refuses a shoal from before [`PREVIOUS_RELEASE`]. Other programs, such as curl
//! or a Docker engine, are never refused.

pub use membership::wire::PREVIOUS_RELEASE;

/// The `User-Agent` of a request. The `Server` of a response begins with it.
pub const PRODUCT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));

/// Returns the version in one of these headers if it is that of a shoal that is no longer supported.
pub fn find_unsupported_version(header: &str) -> Option<&str> {
    let version = header.strip_prefix("shoal/")?.split(' ').next()?;
    (parse(version)? < parse(PREVIOUS_RELEASE)?).then_some(version)
}

fn parse(version: &str) -> Option<Vec<u32>> {
    version.split(['.', '-']).take(3).map(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shoal_from_before_the_previous_release_is_unsupported() {
        assert_eq!(find_unsupported_version("shoal/0.6.9 (linux)"), Some("0.6.9"));
        let previous = format!("shoal/{PREVIOUS_RELEASE} (linux)");
        for header in [PRODUCT, &previous, "shoal/10.0.0-rc.1", "shoal/", "curl/0.1.0"] {
            assert_eq!(find_unsupported_version(header), None, "{header}");
        }
    }
}
