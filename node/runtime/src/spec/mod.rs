//! Checks a service's `TaskTemplate` before a runtime starts a task.
//!
//! A field that this version does not know or cannot honour is rejected by name ([`BadSpec`]) instead of being ignored,
//! because it might be a security restriction.

#[cfg(test)]
mod tests;

use base64::Engine as _;
use shoal_engine::predefined;
pub use shoal_model::spec::hardware::{Device, DeviceRequest, Hardware};
pub use shoal_model::spec::reader::BadSpec;
use shoal_model::spec::schema::{
    ContainerSpec, Driver, HealthCheck, Mount, NetworkAttachment, Privileges, ResourceRequirements,
    Seccomp, TaskTemplate,
};

/// A `TaskTemplate` that this version can run.
#[derive(Clone, Debug)]
pub struct Template {
    pub container: ContainerSpec,
    pub resources: ResourceRequirements,
    pub log_driver: Driver,
    /// `host`, `none`, `bridge`; `None` is the engine's default.
    pub network: Option<&'static str>,
    /// In the engine's own syntax, such as `no-new-privileges=true`.
    pub security_options: Vec<String>,
    /// Requested through labels, and granted only if the node allows it.
    pub hardware: Hardware,
}

impl Template {
    /// # Errors
    /// [`BadSpec`] names the field that is malformed, unknown or cannot be honoured.
    pub fn check(task: &TaskTemplate) -> Result<Self, BadSpec> {
        if let Some(bad) = &task.unreadable {
            return Err(bad.clone());
        }
        let only =
            |field, other: &str| refuse(field, format!("shoal runs containers, not {other}"));
        match task.runtime.as_str() {
            _ if task.plugin_spec.values().any(Option::is_some) => only("PluginSpec", "plugins"),
            _ if task.network_attachment_spec.values().any(Option::is_some) => {
                only("NetworkAttachmentSpec", "network attachments")
            }
            "" | "container" => Ok(()),
            other => only("Runtime", &format!("'{other}'")),
        }?;
        let container =
            task.container_spec.clone().ok_or(BadSpec::new("ContainerSpec", MISSING))?;
        Ok(Self {
            hardware: Hardware::of(&container.labels)?,
            security_options: check_container(&container)
                .and_then(|()| {
                    security_options(&container.privileges).map_err(|bad| bad.within("Privileges"))
                })
                .map_err(|bad| bad.within("ContainerSpec"))?,
            network: network(&task.networks)?,
            container,
            resources: task.resources.clone(),
            log_driver: task.log_driver.clone(),
        })
    }
}

/// The propagation modes of a bind mount.
pub const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
const MISSING: &str = "it is missing";

fn refuse<T>(field: &str, reason: impl Into<String>) -> Result<T, BadSpec> {
    Err(BadSpec::new(field, reason))
}

/// Maps Go's zero value to `None`, so that the image's or the engine's default applies.
pub(super) fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn check_container(spec: &ContainerSpec) -> Result<(), BadSpec> {
    spec.healthcheck.iter().try_for_each(check_health).map_err(|bad| bad.within("Healthcheck"))?;
    for (n, mount) in spec.mounts.iter().enumerate() {
        check_mount(mount).map_err(|bad| bad.within(&format!("Mounts[{n}]")))?;
    }
    let mut hosts = spec.hosts.iter().enumerate();
    if let Some((n, line)) = hosts.find(|(_, line)| line.split_whitespace().count() < 2) {
        return refuse(&format!("Hosts[{n}]"), format!("'{line}' is not 'ADDRESS NAME'"));
    }
    if let Some(n) = spec.ulimits.iter().position(|limit| limit.name.is_empty()) {
        return refuse(&format!("Ulimits[{n}].Name"), MISSING);
    }
    match spec.isolation.as_str() {
        "" | "default" => Ok(()),
        other => refuse(
            "Isolation",
            format!("'{other}' is for Windows containers; shoal supports only 'default'"),
        ),
    }
}

fn check_health(check: &HealthCheck) -> Result<(), BadSpec> {
    let amounts = [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("Retries", check.retries),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ];
    if let Some((name, _)) = amounts.into_iter().find(|(_, n)| *n < 0) {
        return refuse(name, "it is negative");
    }
    match check.test.first().map(String::as_str) {
        None | Some("NONE") => Ok(()),
        // Engine 20.10 crashes on a `CMD` without arguments.
        Some("CMD" | "CMD-SHELL") if check.test.len() > 1 => Ok(()),
        Some(_) => refuse(
            "Test",
            "it must be [], [\"NONE\"], [\"CMD\", program, ...] or [\"CMD-SHELL\", line]",
        ),
    }
}

fn check_mount(mount: &Mount) -> Result<(), BadSpec> {
    let propagation = mount.bind_options.propagation.as_str();
    let own_options = match mount.kind.as_str() {
        _ if mount.target.is_empty() => refuse("Target", MISSING),
        "bind" if mount.source.is_empty() => refuse("Source", "a bind mount needs one"),
        "bind" if !propagation.is_empty() && !PROPAGATIONS.contains(&propagation) => refuse(
            "BindOptions.Propagation",
            format!("'{propagation}' is not one of {PROPAGATIONS:?}"),
        ),
        "bind" => Ok("BindOptions"),
        "" | "volume" => Ok("VolumeOptions"),
        "tmpfs" if !mount.source.is_empty() => refuse("Source", "a tmpfs has no source"),
        "tmpfs" => Ok("TmpfsOptions"),
        other => refuse("Type", format!("shoal mounts bind, volume and tmpfs, not '{other}'")),
    }?;
    // Like Docker, reject non-empty options of another mount type.
    let options = [
        ("BindOptions", mount.bind_options != Default::default()),
        ("ImageOptions", mount.image_options != Default::default()),
        ("TmpfsOptions", mount.tmpfs_options != Default::default()),
        ("VolumeOptions", mount.volume_options != Default::default()),
    ];
    let foreign = options.into_iter().find(|(name, is_set)| *is_set && *name != own_options);
    foreign.map_or(Ok(()), |(name, _)| Err(BadSpec::unknown(name)))
}

fn security_options(spec: &Privileges) -> Result<Vec<String>, BadSpec> {
    if spec.credential_spec != Default::default() {
        return refuse("CredentialSpec", "credential specs are for Windows containers");
    }
    let selinux = &spec.selinux;
    let mut options = Vec::new();
    if selinux.disable {
        options.push("label=disable".to_owned());
    }
    let values = [&selinux.user, &selinux.role, &selinux.kind, &selinux.level];
    for (label, value) in ["user", "role", "type", "level"].into_iter().zip(values) {
        if !value.is_empty() {
            options.push(format!("label={label}:{value}"));
        }
    }
    options.extend(seccomp_option(&spec.seccomp).map_err(|bad| bad.within("Seccomp"))?);
    match spec.app_armor.mode.as_str() {
        "" | "default" => {}
        "disabled" => options.push("apparmor=unconfined".to_owned()),
        other => {
            return refuse(
                "AppArmor.Mode",
                format!("'{other}' is neither 'default' nor 'disabled'"),
            );
        }
    }
    if spec.no_new_privileges {
        options.push("no-new-privileges=true".to_owned());
    }
    Ok(options)
}

fn seccomp_option(spec: &Seccomp) -> Result<Option<String>, BadSpec> {
    match (spec.mode.as_str(), spec.profile.as_str()) {
        ("" | "default", "") => Ok(None),
        ("unconfined", "") => Ok(Some("seccomp=unconfined".to_owned())),
        ("custom", "") => refuse("Profile", MISSING),
        ("custom", encoded) => {
            let decoded = base64::engine::general_purpose::STANDARD.decode(encoded).ok();
            match decoded.and_then(|bytes| String::from_utf8(bytes).ok()) {
                Some(profile) => Ok(Some(format!("seccomp={profile}"))),
                None => refuse("Profile", "it is not base64-encoded text"),
            }
        }
        ("" | "default" | "unconfined", _) => refuse("Profile", "a profile needs Mode 'custom'"),
        (other, _) => {
            refuse("Mode", format!("'{other}' is not 'default', 'unconfined' or 'custom'"))
        }
    }
}

/// Returns the predefined network (`host`, `none` or `bridge`) that the task uses, if any. Cluster networks are in the
/// start request.
fn network(attachments: &[NetworkAttachment]) -> Result<Option<&'static str>, BadSpec> {
    let mut mode = None;
    for (n, NetworkAttachment { target, .. }) in attachments.iter().enumerate() {
        if let Some(name) = predefined::resolve(target) {
            if mode.replace(name).is_some() {
                return refuse(
                    &format!("Networks[{n}]"),
                    "host, none and bridge cannot be combined",
                );
            }
        } else if target.parse::<membership::id::NetworkId>().is_err() {
            return refuse(
                &format!("Networks[{n}].Target"),
                format!("there is no network '{target}'"),
            );
        }
    }
    Ok(mode)
}
