//! Classifies every field of a spec for namespaces.
//!
//! The tables are allowlists. A field that they do not name is refused in a namespace and hidden from viewers, so a new
//! field of the engine cannot open a gap.

use serde_json::Value;

use crate::spec::reader::is_empty;

#[derive(Clone, Copy, Debug)]
pub enum Class {
    /// Any value is harmless.
    Open,
    /// Like `Open`, but may hold a password. Only deployers see it.
    Private,
    /// [`super::policy`] checks the value.
    Checked,
    /// Like `Checked`, and only deployers see it.
    CheckedPrivate,
    /// Needs the allowance `privileged` unless it is empty or `default`.
    Privileged,
    /// An object, or a list of objects, with these fields.
    Object(Fields),
}

pub type Fields = &'static [(&'static str, Class)];

use Class::{Checked, CheckedPrivate, Object, Open, Private, Privileged};

pub const SERVICE: Fields = &[
    ("Name", Checked),
    ("Labels", Checked),
    ("TaskTemplate", Object(TASK_TEMPLATE)),
    ("Mode", Open),
    ("UpdateConfig", Open),
    ("RollbackConfig", Open),
    ("Networks", Object(ATTACHMENT)),
    ("EndpointSpec", Object(&[("Mode", Open), ("Ports", Object(PORT))])),
    // The API adds this mark if the client used `Networks`.
    ("ShoalLegacyNetworks", Open),
];

const PORT: Fields = &[
    ("Name", Open),
    ("Protocol", Open),
    ("TargetPort", Open),
    ("PublishedPort", Checked),
    ("PublishMode", Open),
];

/// No network driver in use reads `DriverOpts`.
const ATTACHMENT: Fields = &[("Target", Checked), ("Aliases", Open), ("DriverOpts", Private)];

const DRIVER: Fields = &[("Name", Checked), ("Options", CheckedPrivate)];

pub const TASK_TEMPLATE: Fields = &[
    ("ContainerSpec", Object(CONTAINER)),
    ("PluginSpec", Privileged),
    ("NetworkAttachmentSpec", Privileged),
    // The runtimes refuse any value other than `container`.
    ("Runtime", Open),
    ("Resources", Open),
    ("RestartPolicy", Open),
    ("Placement", Open),
    ("Networks", Object(ATTACHMENT)),
    ("LogDriver", Object(DRIVER)),
    ("ForceUpdate", Open),
    (crate::spec::composition::FIELD, CheckedPrivate),
];

const CONTAINER: Fields = &[
    // The API checks a deployer's image, because that needs the registry.
    ("Image", Open),
    ("Labels", Checked),
    ("Command", Private),
    ("Args", Private),
    ("Env", Private),
    ("Healthcheck", Private),
    ("Hostname", Checked),
    ("Dir", Open),
    ("User", Open),
    ("Groups", Open),
    ("TTY", Open),
    ("OpenStdin", Open),
    ("ReadOnly", Open),
    ("Init", Open),
    ("StopSignal", Open),
    ("StopGracePeriod", Open),
    ("Hosts", Open),
    ("DNSConfig", Open),
    ("Ulimits", Open),
    ("Isolation", Open),
    ("CapabilityDrop", Open),
    ("CapabilityAdd", Checked),
    ("Sysctls", Checked),
    ("OomScoreAdj", Checked),
    ("Mounts", Object(MOUNT)),
    ("Secrets", Checked),
    ("Configs", Checked),
    ("Privileges", Object(PRIVILEGES)),
];

const PRIVILEGES: Fields = &[
    ("NoNewPrivileges", Open),
    ("CredentialSpec", Privileged),
    ("SELinuxContext", Privileged),
    ("Seccomp", Object(&[("Mode", Privileged), ("Profile", Privileged)])),
    ("AppArmor", Object(&[("Mode", Privileged)])),
];

const MOUNT: Fields = &[
    ("Type", Checked),
    ("Source", Checked),
    ("Target", Open),
    ("ReadOnly", Checked),
    ("Consistency", Open),
    ("TmpfsOptions", Open),
    ("BindOptions", Object(BIND_OPTIONS)),
    ("VolumeOptions", Object(VOLUME_OPTIONS)),
];

const BIND_OPTIONS: Fields = &[
    ("Propagation", Checked),
    ("NonRecursive", Open),
    ("CreateMountpoint", Open),
    // It leaves the mounts below a read-only bind mount writable.
    ("ReadOnlyNonRecursive", Privileged),
    ("ReadOnlyForceRecursive", Open),
];

const VOLUME_OPTIONS: Fields =
    &[("NoCopy", Open), ("Subpath", Open), ("Labels", Checked), ("DriverConfig", Object(DRIVER))];

/// Secrets and configs.
pub const ASSET: Fields = &[
    ("Name", Checked),
    ("Labels", Checked),
    ("Data", Private),
    // A template reads only the files of its own task.
    ("Templating", Open),
    ("Driver", Object(DRIVER)),
];

pub(super) const NETWORK: Fields = &[
    ("Name", Checked),
    ("Labels", Checked),
    ("Driver", Checked),
    ("Options", Checked),
    ("IPAM", Checked),
    ("Ingress", Checked),
    ("ConfigOnly", Checked),
    ("ConfigFrom", Checked),
    ("Scope", Open),
    ("Internal", Open),
    ("Attachable", Open),
    ("CheckDuplicate", Open),
    ("EnableIPv4", Open),
    ("EnableIPv6", Open),
];

/// Calls `visit` with the path of each field that is set and either unknown (`None`) or not an object.
pub(super) fn walk(
    fields: Fields,
    path: &str,
    value: &Value,
    visit: &mut impl FnMut(String, Option<Class>, &Value),
) {
    for item in value.as_array().into_iter().flatten() {
        walk(fields, path, item, visit);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        match fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            // The runtimes ignore case, so another spelling could replace the value that was checked.
            Some((known, _)) if known != name => visit(path, None, value),
            Some((_, Object(inner))) => walk(inner, &path, value, visit),
            _ if is_empty(value) => {}
            found => visit(path, found.map(|(_, class)| *class), value),
        }
    }
}

/// Removes the private and unknown fields of an object.
pub fn redact(fields: Fields, value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| redact(fields, item)),
        Value::Object(map) => {
            map.retain(|name, value| match fields.iter().find(|(known, _)| known == name) {
                None | Some((_, Private | CheckedPrivate)) => false,
                Some((_, Object(inner))) => {
                    redact(inner, value);
                    true
                }
                Some((_, Open | Checked | Privileged)) => true,
            });
        }
        _ => {}
    }
}

/// The paths of the fields in which two values of a [`SERVICE`] differ.
pub fn changed(old: &Value, new: &Value) -> Vec<String> {
    let flatten = |spec: &Value| {
        let mut found = std::collections::BTreeMap::<String, Vec<Value>>::new();
        walk(SERVICE, "", spec, &mut |path, _, value| {
            found.entry(path).or_default().push(value.clone());
        });
        found
    };
    let (old, new) = (flatten(old), flatten(new));
    let paths: std::collections::BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).cloned().collect()
}
