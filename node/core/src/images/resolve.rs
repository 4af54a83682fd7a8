//! Resolves an image name to a digest from other hosts, when this host has no image of that name.

use super::ImageDigest;

/// The image that one host has under a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostImage {
    pub host: String,
    pub content: ImageDigest,
    /// The image's build time, as formatted by the engine.
    pub built: String,
}

/// Returns the digest on which all hosts agree for a name, or `None` if no host has the name.
///
/// # Errors
/// Returns a message if the hosts have different digests. Only the operator can choose between them.
pub fn resolve_digest(name: &str, known: &[HostImage]) -> Result<Option<ImageDigest>, String> {
    let Some(first) = known.first() else { return Ok(None) };
    if known.iter().all(|image| image.content == first.content) {
        return Ok(Some(first.content));
    }
    let descriptions: Vec<String> = known
        .iter()
        .map(|image| {
            format!("{} has {} built {}", image.host, &image.content.to_string()[..19], image.built)
        })
        .collect();
    Err(format!(
        "{name} is not the same image on all hosts: {}. Run the command on the host that has the right one, or specify its digest ({name}@{})",
        descriptions.join(", "),
        first.content
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_digests_are_rejected_with_host_names() {
        let has = |host: &str, byte| HostImage {
            host: host.to_owned(),
            content: ImageDigest([byte; 32]),
            built: "2026-01-31T12:00:00Z".to_owned(),
        };
        assert_eq!(resolve_digest("app:dev", &[]), Ok(None));
        assert_eq!(
            resolve_digest("app:dev", &[has("a", 1), has("b", 1)]),
            Ok(Some(ImageDigest([1; 32])))
        );
        let reason = resolve_digest("app:dev", &[has("a", 1), has("b", 2)]).unwrap_err();
        assert!(reason.contains("a has sha256:010101010101 built 2026"), "{reason}");
        assert!(reason.contains("b has sha256:020202020202"), "{reason}");
    }
}
