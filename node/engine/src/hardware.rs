//! Advertises the host's GPUs, CDI devices and runtimes to peers in a host label.
//!
//! An engine lists its runtimes, and since Docker 28.2 its CDI devices, but not its GPU drivers. A vendor's container toolkit
//! is therefore recognised by the runtime or the CDI devices that it registers. Hosts without a GPU often share the
//! configuration of those with one, so the vendor's kernel module must be loaded too.

use std::collections::BTreeSet;
use std::path::Path;

use bollard::models::SystemInfo;
use shoal_model::spec::hardware::{ANY_GPU, PERMISSION, driver_name, is_cdi_name, runtime_name};

pub use placement::host::HARDWARE as LABEL;

/// Maximum size of the label, in bytes, because a host's profile must fit in one message.
const MAX_BYTES: usize = 1024;
/// The engine's GPU drivers, with their kernel modules.
const GPU_DRIVERS: [(&str, &str); 2] = [("nvidia", "nvidia"), ("amd", "amdgpu")];

pub fn is_module_loaded(name: &str) -> bool {
    Path::new("/sys/module").join(name).exists()
}

/// Builds the label's value. If it is too long, the longest names are left out, which are the aliases of GPUs by UUID.
pub fn to_label(
    info: &SystemInfo,
    allows_privileged: bool,
    is_loaded: impl Fn(&str) -> bool,
) -> String {
    let runtimes = info.runtimes.iter().flatten().map(|(name, _)| runtime_name(name));
    let devices = info.discovered_devices.iter().flatten().filter_map(|device| device.id.clone());
    let mut names = BTreeSet::from_iter(runtimes.chain(devices.filter(|id| is_cdi_name(id))));
    for (driver, module) in GPU_DRIVERS {
        let (runtime, cdi_kind) = (runtime_name(driver), format!("{driver}.com/gpu="));
        if !is_loaded(module) {
            // A GPU's runtime is of no use without it.
            names.remove(&runtime);
        } else if names.iter().any(|name| *name == runtime || name.starts_with(&cdi_kind)) {
            names.extend([ANY_GPU.to_owned(), driver_name(driver)]);
        }
    }
    if allows_privileged {
        names.insert(PERMISSION.to_owned());
    }
    let mut names = Vec::from_iter(names);
    names.sort_by_key(String::len);
    while names.iter().map(|name| name.len() + 1).sum::<usize>() > MAX_BYTES {
        names.pop();
    }
    names.join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn label(info: &Value, module: &str) -> String {
        to_label(&from_value(info.clone()).unwrap(), false, |name| name == module)
    }

    #[test]
    fn a_gpu_needs_its_toolkit_and_its_kernel_module() {
        let runtimes = json!({ "Runtimes": { "runc": {}, "nvidia": {} } });
        assert_eq!(label(&runtimes, "nvidia"), "gpu runtime=runc driver=nvidia runtime=nvidia");
        assert_eq!(label(&runtimes, "amdgpu"), "runtime=runc");
        let cdi = json!({ "DiscoveredDevices": [{ "Source": "cdi", "ID": "amd.com/gpu=0" }] });
        assert_eq!(label(&cdi, "amdgpu"), "gpu driver=amd amd.com/gpu=0");
    }

    #[test]
    fn many_devices_displace_neither_the_short_names_nor_the_permission() {
        let device = |number: u32| json!({ "ID": format!("a.com/gpu=GPU-{number:036}") });
        let devices = (0..100).map(device).chain([json!({ "ID": "z.com/gpu=0" })]);
        let info = from_value(json!({ "DiscoveredDevices": Vec::from_iter(devices) })).unwrap();
        let label = to_label(&info, true, |_| false);
        assert!(label.len() <= MAX_BYTES, "{label}");
        assert!(label.starts_with("z.com/gpu=0 allow_privileged a.com/"), "{label}");
    }
}
