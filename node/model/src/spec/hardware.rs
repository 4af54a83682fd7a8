//! `--privileged` and `--device`, which `docker run` supports but service specs lack. A service requests them through
//! container labels, and a node grants them only if it was started with `--allow-privileged`.

use std::collections::BTreeMap;

use super::reader::BadSpec;

/// Container label: `true` runs the container in privileged mode.
///
/// The container gets all capabilities and all devices of the host.
pub(crate) const PRIVILEGED_LABEL: &str = "shoal.privileged";
/// Container label: Devices, as comma-separated `HOST_PATH[:CONTAINER_PATH[:PERMISSIONS]]`.
pub(crate) const DEVICES_LABEL: &str = "shoal.devices";

/// The extra hardware access that a container requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hardware {
    pub privileged: bool,
    pub devices: Vec<Device>,
}

/// A device mapping, as in `docker run --device`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub on_host: String,
    pub in_container: String,
    /// Any combination of `r`, `w` and `m` (mknod).
    pub permissions: String,
}

impl Hardware {
    /// Reads the labels of a container.
    ///
    /// # Errors
    /// [`BadSpec`] names the label that is malformed.
    pub fn of(labels: &BTreeMap<String, String>) -> Result<Self, BadSpec> {
        let bad = |label: &str, reason: String| {
            BadSpec::new(format!("ContainerSpec.Labels.{label}"), reason)
        };
        let privileged = match labels.get(PRIVILEGED_LABEL).map(String::as_str) {
            None | Some("false") => false,
            Some("true") => true,
            Some(other) => {
                return Err(bad(PRIVILEGED_LABEL, format!("'{other}' is neither true nor false")));
            }
        };
        let listed = labels.get(DEVICES_LABEL).map(String::as_str).unwrap_or_default();
        let devices = listed.split(',').map(str::trim).filter(|text| !text.is_empty());
        let read = |text: &str| {
            device(text).ok_or_else(|| {
                bad(
                    DEVICES_LABEL,
                    format!("'{text}' is not /dev/x, /dev/x:/dev/y or /dev/x:/dev/y:rwm"),
                )
            })
        };
        Ok(Self { privileged, devices: devices.map(read).collect::<Result<_, _>>()? })
    }

    /// Returns whether privileges or any device are requested.
    pub fn is_requested(&self) -> bool {
        self.privileged || !self.devices.is_empty()
    }
}

fn device(text: &str) -> Option<Device> {
    let mut parts = text.split(':');
    let on_host = parts.next().filter(|path| path.starts_with('/'))?;
    let in_container = parts.next().unwrap_or(on_host);
    let permissions = parts.next().unwrap_or("rwm");
    let is_valid = in_container.starts_with('/')
        && !permissions.is_empty()
        && permissions.chars().all(|c| "rwm".contains(c))
        && parts.next().is_none();
    is_valid.then(|| Device {
        on_host: on_host.to_owned(),
        in_container: in_container.to_owned(),
        permissions: permissions.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(labels: &[(&str, &str)]) -> Result<Hardware, BadSpec> {
        let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string()));
        Hardware::of(&labels.collect())
    }

    #[test]
    fn labels_request_hardware() {
        assert!(!of(&[("team", "a")]).unwrap().is_requested());
        assert!(of(&[(PRIVILEGED_LABEL, "true")]).unwrap().privileged);
        let devices = of(&[(DEVICES_LABEL, "/dev/kvm, /dev/a:/dev/b:r")]).unwrap().devices;
        let device = |on_host: &str, in_container: &str, permissions: &str| Device {
            on_host: on_host.into(),
            in_container: in_container.into(),
            permissions: permissions.into(),
        };
        assert_eq!(
            devices,
            [device("/dev/kvm", "/dev/kvm", "rwm"), device("/dev/a", "/dev/b", "r")]
        );
    }

    #[test]
    fn error_names_the_malformed_label() {
        for (label, value) in [
            (PRIVILEGED_LABEL, "yes"),
            (DEVICES_LABEL, "kvm"),
            (DEVICES_LABEL, "/dev/a:b"),
            (DEVICES_LABEL, "/dev/a:/dev/b:x"),
            (DEVICES_LABEL, "/dev/a:/dev/b:r:w"),
        ] {
            let error = of(&[(label, value)]).unwrap_err();
            assert!(error.field.ends_with(label), "{error}");
        }
    }
}
