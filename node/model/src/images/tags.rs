//! The tags that shoal gives to images. Their registry hosts do not exist.

use super::ImageDigest;

/// The registry host in the tags that keep an image for as long as a service needs it.
pub const LOCAL_REGISTRY: &str = "cluster.shoal";
/// The repository of the temporary tags under which `shoal deploy` and `shoal diff` build.
pub const BUILD_REPOSITORY: &str = "shoal.invalid/build";

/// Returns the local tag for a fetched or built image that a service refers to as `name`.
pub fn local_tag(name: &str, content: ImageDigest) -> String {
    format!("{LOCAL_REGISTRY}/{}:{}", base_name(name), content.hex())
}

/// Returns the last path component of an image name, without registry, tag or digest.
pub fn base_name(name: &str) -> &str {
    let name = name.split('@').next().unwrap_or_default();
    let last = name.rsplit('/').next().unwrap_or_default();
    let last = last.split(':').next().unwrap_or_default();
    if last.is_empty() { "image" } else { last }
}
