//! Validates the container part of a spec: image, mounts and health check.

use std::collections::BTreeSet;

use shoal_model::spec::process_limits;
use shoal_model::spec::schema::{ContainerSpec, HealthCheck, Mount};
use shoal_runtime::spec::{Hardware, PROPAGATIONS};

use crate::error::ApiError;

/// Docker's minimum for health check durations: one millisecond.
const MIN_HEALTH_NANOS: i64 = 1_000_000;

pub(crate) fn validate(container: &ContainerSpec) -> Result<(), ApiError> {
    image(&container.image)?;
    mounts(&container.mounts)?;
    process_limits::check(container)
        .map_err(|reason| ApiError::bad_request(format!("ContainerSpec: {reason}")))?;
    let privileges = &container.privileges;
    one_of("seccomp mode", &privileges.seccomp.mode, &["default", "unconfined", "custom"])?;
    one_of("AppArmor mode", &privileges.app_armor.mode, &["default", "disabled"])?;
    Hardware::of(&container.labels).map_err(|bad| ApiError::bad_request(bad.to_string()))?;
    container.healthcheck.iter().try_for_each(health)
}

/// Checks an enumerated field, which may be unset.
pub(super) fn one_of(field: &str, value: &str, allowed: &[&str]) -> Result<(), ApiError> {
    if value.is_empty() || allowed.contains(&value) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "unrecognized {field} {value}: expected one of {}",
        allowed.join(", ")
    )))
}

/// Checks Docker's reference grammar closely enough to catch typos.
fn image(image: &str) -> Result<(), ApiError> {
    if image.is_empty() {
        return Err(ApiError::bad_request("ContainerSpec: image reference must be provided"));
    }
    let (rest, digest_ok) = match image.split_once('@') {
        Some((rest, digest)) => (
            rest,
            digest.split_once(':').is_some_and(|(kind, hex)| {
                !kind.is_empty() && hex.len() >= 32 && hex.bytes().all(|b| b.is_ascii_hexdigit())
            }),
        ),
        None => (image, true),
    };
    let (path, tag) = match rest.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
        _ => (rest, None),
    };
    let tag_ok = tag.is_none_or(|tag| {
        (1..=128).contains(&tag.len())
            && !tag.starts_with(['.', '-'])
            && tag.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
    });
    let mut parts = path.split('/').peekable();
    let mut path_ok = true;
    let mut first = true;
    while let Some(part) = parts.next() {
        // The first of several components may be a registry, which allows upper case and a port.
        let registry = first && parts.peek().is_some();
        first = false;
        path_ok &= !part.is_empty()
            && part.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
            && part.bytes().all(|b| {
                b.is_ascii_lowercase()
                    || b.is_ascii_digit()
                    || b"_.-".contains(&b)
                    || (registry && (b.is_ascii_uppercase() || b":[]".contains(&b)))
            });
    }
    if digest_ok && tag_ok && path_ok {
        Ok(())
    } else {
        Err(ApiError::bad_request(format!(
            "ContainerSpec: \"{image}\" is not a valid repository/tag"
        )))
    }
}

fn mounts(mounts: &[Mount]) -> Result<(), ApiError> {
    let mut targets = BTreeSet::new();
    for mount in mounts {
        one_of("mount type", &mount.kind, &["bind", "volume", "tmpfs", "npipe", "cluster"])?;
        one_of("mount propagation", &mount.bind_options.propagation, &PROPAGATIONS)?;
        let target = &mount.target;
        if !targets.insert(target) {
            return Err(ApiError::bad_request(format!(
                "ContainerSpec: duplicate mount point: {target}"
            )));
        }
    }
    Ok(())
}

fn health(check: &HealthCheck) -> Result<(), ApiError> {
    for (name, nanos) in [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ] {
        if nanos != 0 && nanos < MIN_HEALTH_NANOS {
            return Err(ApiError::bad_request(format!(
                "ContainerSpec: {name} in Healthcheck cannot be less than 1ms"
            )));
        }
    }
    if check.retries < 0 {
        return Err(ApiError::bad_request(
            "ContainerSpec: Retries in Healthcheck cannot be negative",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_references_are_validated() {
        for good in [
            "nginx",
            "nginx:1.27-alpine",
            "library/nginx:latest",
            "host.Example:5000/a/b_c:T.1",
            "a@sha256:0000000000000000000000000000000000000000000000000000000000000000",
            "[::1]:5000/a:b",
        ] {
            assert_eq!(image(good), Ok(()), "{good}");
        }
        for bad in ["", "Nginx", "a b", "a:", "/a", "a//b", "a:-x", "a@sha256:xyz", "-a", "a\n"] {
            assert!(image(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn duplicate_mount_targets_are_rejected() {
        let mount = |kind: &str, source: &str, target: &str| Mount {
            kind: kind.into(),
            source: source.into(),
            target: target.into(),
            ..Mount::default()
        };
        assert_eq!(mounts(&[mount("bind", "/a", "/b"), mount("volume", "v", "/c")]), Ok(()));
        let twice = mounts(&[mount("bind", "/a", "/b"), mount("bind", "/c", "/b")]);
        assert!(twice.unwrap_err().message.contains("duplicate mount point: /b"));
    }
}
