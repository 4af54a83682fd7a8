//! Privileges, devices, the OCI runtime and the host's process namespace, which `docker run` supports but service specs lack.
//! A service requests them through container labels, and a node grants them only if it was started with `--allow-privileged`.
//!
//! All but the privileged mode are entries of one label. A member of any version rejects a task with an entry that it cannot
//! read, whereas it would ignore an unknown label, and run the task without its device or outside its sandbox.

use std::collections::BTreeMap;

use placement::Constraint;

use super::reader::BadSpec;

/// Container label: `true` runs the container in privileged mode.
///
/// The container gets all capabilities and all devices of the host.
pub const PRIVILEGED_LABEL: &str = "shoal.privileged";
/// Container label: Comma-separated devices: `HOST_PATH[:CONTAINER_PATH[:PERMISSIONS]]`, a CDI name, or a request such as
/// `driver=nvidia count=1 capability=gpu`. It also takes `runtime=NAME` and `pid=host`.
pub const DEVICES_LABEL: &str = "shoal.devices";

/// The engine's driver for the devices of the Container Device Interface.
pub const CDI_DRIVER: &str = "cdi";
/// In a host's [list of hardware](placement::host::HARDWARE): it has a GPU of any vendor.
pub const ANY_GPU: &str = "gpu";
/// In a host's list of hardware: its node grants these requests.
pub const PERMISSION: &str = "allow_privileged";

/// The extra hardware access that a container requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hardware {
    pub privileged: bool,
    pub devices: Vec<Device>,
    pub requests: Vec<DeviceRequest>,
    /// The name of an OCI runtime of the engine.
    pub runtime: Option<String>,
    pub joins_host_processes: bool,
}

/// A device mapping, as in `docker run --device`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub on_host: String,
    pub in_container: String,
    /// Any combination of `r`, `w` and `m` (mknod).
    pub permissions: String,
}

/// A request to a device driver of the engine, as in `docker run --gpus`.
///
/// In the label it has the space-separated fields `driver`, `count`, `id`, `capability` and `option.NAME`, as `KEY=VALUE`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceRequest {
    /// If it is empty, the engine chooses a driver by the capabilities.
    pub driver: String,
    /// -1 means all. It is 0 if there are `ids`.
    pub count: i64,
    pub ids: Vec<String>,
    pub capabilities: Vec<String>,
    pub options: BTreeMap<String, String>,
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
        let mut hardware = Self { privileged, ..Self::default() };
        let listed = labels.get(DEVICES_LABEL).map(String::as_str).unwrap_or_default();
        for entry in listed.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            hardware.add(entry).map_err(|reason| {
                bad(DEVICES_LABEL, format!("'{}' {reason}", entry.escape_debug()))
            })?;
        }
        Ok(hardware)
    }

    /// Adds one entry of [`DEVICES_LABEL`].
    ///
    /// # Errors
    /// The reason continues a sentence that begins with the entry.
    pub fn add(&mut self, entry: &str) -> Result<(), &'static str> {
        match entry.split_once('=') {
            _ if entry.starts_with('/') => {
                let reason = "is not /dev/x, /dev/x:/dev/y or /dev/x:/dev/y:rwm";
                self.devices.push(device(entry).ok_or(reason)?);
            }
            _ if is_cdi_name(entry) => self.requests.push(DeviceRequest {
                driver: CDI_DRIVER.to_owned(),
                ids: vec![entry.to_owned()],
                ..DeviceRequest::default()
            }),
            Some(("pid", "host")) => self.joins_host_processes = true,
            Some(("pid", _)) => return Err("is not supported: the only mode is host"),
            Some(("runtime", name)) if is_word(name) && self.runtime.is_none() => {
                self.runtime = Some(name.to_owned());
            }
            Some(("runtime", _)) => return Err("must name the container's only runtime"),
            Some(_) => self.requests.push(DeviceRequest::parse(entry)?),
            None => {
                return Err(
                    "is neither a path such as /dev/dri nor a CDI name such as nvidia.com/gpu=0",
                );
            }
        }
        Ok(())
    }

    /// Returns whether anything is requested.
    pub fn is_requested(&self) -> bool {
        *self != Self::default()
    }

    /// The constraints that select the hosts which can grant the request. A path needs only the permission, because hosts do
    /// not list their device files.
    pub fn constraints(&self) -> Vec<Constraint> {
        let mut names = Vec::new();
        for request in &self.requests {
            match request.driver.as_str() {
                "" => names.push(ANY_GPU.to_owned()),
                CDI_DRIVER => names.extend_from_slice(&request.ids),
                driver => names.push(driver_name(driver)),
            }
        }
        names.extend(self.runtime.as_deref().map(runtime_name));
        if self.is_requested() {
            names.push(PERMISSION.to_owned());
        }
        names.iter().map(|name| Constraint::hardware(name)).collect()
    }
}

impl DeviceRequest {
    fn parse(entry: &str) -> Result<Self, &'static str> {
        const FIELDS: &str = "may have only driver, count, id, capability and option.NAME, each as KEY=VALUE without spaces";
        let mut request = Self::default();
        for field in entry.split_whitespace() {
            match field.split_once('=').filter(|(_, value)| is_word(value)).ok_or(FIELDS)? {
                ("driver", name) => request.driver = name.to_owned(),
                ("count", "all") => request.count = -1,
                ("count", number) => {
                    let count = number.parse::<u16>().ok().filter(|count| *count > 0);
                    request.count = count.ok_or("needs a count of all, or of 1 or more")?.into();
                }
                ("id", id) => request.ids.push(id.to_owned()),
                ("capability", name) => request.capabilities.push(name.to_owned()),
                (key, value) => {
                    let name = key.strip_prefix("option.").ok_or(FIELDS)?;
                    request.options.insert(name.to_owned(), value.to_owned());
                }
            }
        }
        // With neither, the engine would start the container without a device.
        if (request.count == 0) == request.ids.is_empty() {
            return Err("needs either device ids, or a count of all or of 1 or more");
        }
        match request.driver.as_str() {
            CDI_DRIVER if request.count != 0 || !request.ids.iter().all(|id| is_cdi_name(id)) => {
                Err("needs CDI names such as nvidia.com/gpu=0 as its device ids")
            }
            CDI_DRIVER => Ok(request),
            _ if request.capabilities.is_empty() => Err("needs a capability, such as gpu"),
            _ => Ok(request),
        }
    }
}

/// The name of a device driver in a host's list of hardware.
pub fn driver_name(driver: &str) -> String {
    format!("driver={driver}")
}

/// The name of an OCI runtime in a host's list of hardware.
pub fn runtime_name(runtime: &str) -> String {
    format!("runtime={runtime}")
}

/// Whether the text has the form `VENDOR/CLASS=NAME`.
pub fn is_cdi_name(text: &str) -> bool {
    let is_part = |part: &str| {
        part.starts_with(|first: char| first.is_ascii_alphanumeric())
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.:".contains(&byte))
    };
    let Some((vendor, rest)) = text.split_once('/') else { return false };
    rest.split_once('=').is_some_and(|(class, name)| [vendor, class, name].into_iter().all(is_part))
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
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
    fn a_request_needs_a_host_that_can_grant_it() {
        for (entries, expected) in [
            ("", ""),
            ("/dev/kvm", "allow_privileged"),
            ("pid=host", "allow_privileged"),
            ("runtime=runsc", "runtime=runsc allow_privileged"),
            ("count=all capability=gpu", "gpu allow_privileged"),
            ("driver=amd id=0 capability=gpu", "driver=amd allow_privileged"),
            ("a.com/b=0:1,driver=cdi id=a.com/b=2", "a.com/b=0:1 a.com/b=2 allow_privileged"),
        ] {
            let constraints = of(&[(DEVICES_LABEL, entries)]).unwrap().constraints();
            let names = Vec::from_iter(constraints.iter().map(Constraint::value));
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn error_names_the_malformed_label() {
        for (label, value) in [
            (PRIVILEGED_LABEL, "yes"),
            (DEVICES_LABEL, "kvm"),
            (DEVICES_LABEL, "/dev/a:b"),
            (DEVICES_LABEL, "/dev/a:/dev/b:x"),
            (DEVICES_LABEL, "/dev/a:/dev/b:r:w"),
            (DEVICES_LABEL, "nvidia.com/gpu="),
            (DEVICES_LABEL, "pid=container:db"),
            (DEVICES_LABEL, "runtime=a,runtime=b"),
            (DEVICES_LABEL, "runtime=a count=1"),
            (DEVICES_LABEL, "capability=gpu"),
            (DEVICES_LABEL, "count=0 capability=gpu"),
            (DEVICES_LABEL, "count=1 id=0 capability=gpu"),
            (DEVICES_LABEL, "count=1 capability=gpu colour=red"),
            (DEVICES_LABEL, "driver=nvidia count=1"),
            (DEVICES_LABEL, "driver=cdi id=0"),
        ] {
            let error = of(&[(label, value)]).unwrap_err();
            assert!(error.field.ends_with(label), "{error}");
        }
    }
}
