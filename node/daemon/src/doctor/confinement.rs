//! Checks the sandboxes that limit which files containers can use: the Docker snap, and SELinux.

use std::io;

use shoal_api::v1::Check;
use shoal_engine::features::EngineFeatures;

/// `probe_label` tests that files can be labelled for containers.
pub(super) fn check(
    engine: &EngineFeatures,
    probe_label: impl FnOnce() -> io::Result<()>,
) -> Vec<Check> {
    let mut checks = Vec::new();
    if engine.is_snap {
        checks.push(Check::warning(
            "engine",
            "it is the Docker snap, which cannot start containers with no-new-privileges, and does not see most of the host's \
             directories. Install the package docker.io instead. `snap remove docker` deletes the volumes, so drain this host first",
        ));
    }
    if engine.has_selinux {
        checks.push(match probe_label() {
            Ok(()) => Check::ok(
                "selinux",
                "secrets and configs are labelled for containers. Label other bind mounts with `chcon -R -t container_file_t DIRECTORY`",
            ),
            Err(error) => Check::failed(
                "selinux",
                format!(
                    "containers cannot read secrets and configs, because labelling them fails: {error}. Install container-selinux and run shoal as root, or start the engine without --selinux-enabled"
                ),
            ),
        });
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_label_that_cannot_be_set_fails_the_host() {
        let results = |is_snap, has_selinux, label: io::Result<()>| {
            let engine = EngineFeatures { is_snap, has_selinux, ..EngineFeatures::default() };
            Vec::from_iter(check(&engine, || label).into_iter().map(|check| check.result))
        };
        let refused = || Err(io::Error::from(io::ErrorKind::InvalidInput));
        assert!(results(false, false, refused()).is_empty());
        assert_eq!(results(true, false, refused()), [Check::WARNING]);
        assert_eq!(results(false, true, Ok(())), [Check::OK]);
        assert_eq!(results(false, true, refused()), [Check::FAILED]);
    }
}
