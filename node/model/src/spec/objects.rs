//! Docker's specs of networks, secrets, configs, volumes, nodes and the cluster. They are read and stored like
//! [service specs](super::schema).

use serde::de::IgnoredAny;
use serde_json::Value;

use super::declare::Class::{Checked, Object, Open, Private};
use super::declare::{Fields, objects};
use super::reader::read_lenient;
use super::schema::{Driver, Empty, StringMap};

objects! {
    pub struct NetworkSpec {
        pub name: String => "Name" as Checked,
        pub labels: StringMap => "Labels" as Checked,
        pub driver: String => "Driver" as Checked,
        pub scope: String => "Scope" as Open,
        pub options: StringMap => "Options" as Checked,
        pub ipam: Ipam => "IPAM" as Object(Ipam::FIELDS),
        pub internal: bool => "Internal" as Open,
        pub attachable: bool => "Attachable" as Open,
        pub ingress: bool => "Ingress" as Checked,
        check_duplicate: IgnoredAny => "CheckDuplicate" as Open,
        pub config_only: bool => "ConfigOnly" as Checked,
        pub config_from: ConfigFrom => "ConfigFrom" as Object(ConfigFrom::FIELDS),
        pub enable_ipv4: Option<bool> => "EnableIPv4" as Open,
        pub enable_ipv6: bool => "EnableIPv6" as Open,
    }

    pub struct ConfigFrom { pub network: String => "Network" as Checked }

    pub struct Ipam {
        pub driver: String => "Driver" as Checked,
        pub options: StringMap => "Options" as Checked,
        pub config: Vec<IpamConfig> => "Config" as Checked,
    }

    pub struct IpamConfig {
        pub subnet: String => "Subnet",
        pub ip_range: String => "IPRange",
        pub gateway: String => "Gateway",
        pub auxiliary_addresses: StringMap => "AuxiliaryAddresses",
        /// The name of the previous field in Go, which some clients send.
        pub aux_address: StringMap => "AuxAddress",
    }

    /// A secret or a config.
    pub struct AssetSpec {
        pub name: String => "Name" as Checked,
        pub labels: StringMap => "Labels" as Checked,
        data: IgnoredAny => "Data" as Private,
        /// A template reads only the files of its own task.
        pub templating: Driver => "Templating" as Open,
        pub driver: Driver => "Driver" as Object(Driver::FIELDS),
    }

    pub struct VolumeSpec {
        pub name: String => "Name",
        pub labels: StringMap => "Labels",
        pub driver: String => "Driver",
        pub driver_opts: Option<StringMap> => "DriverOpts",
    }

    pub struct NodeSpec {
        pub name: String => "Name",
        pub labels: StringMap => "Labels",
        pub role: String => "Role",
        pub availability: String => "Availability",
    }

    pub struct ClusterSpec {
        name: String => "Name",
        labels: StringMap => "Labels",
        pub orchestration: Orchestration => "Orchestration",
        pub encryption_config: EncryptionConfig => "EncryptionConfig",
        pub ca_config: CaConfig => "CAConfig",
    }

    pub struct Orchestration { pub task_history_retention_limit: Option<i64> => "TaskHistoryRetentionLimit" }
    pub struct EncryptionConfig { pub auto_lock_managers: Option<bool> => "AutoLockManagers" }

    pub struct CaConfig { pub external_cas: Vec<Empty> => "ExternalCAs", pub force_rotate: u64 => "ForceRotate" }

    /// The fields of `docker swarm init` that shoal adds to the stored cluster spec.
    pub struct AddressPools {
        pub default_addr_pool: Vec<String> => "DefaultAddrPool",
        pub subnet_size: u64 => "SubnetSize",
    }
}

macro_rules! read_from_json {
    ($($spec:ty),*) => {$(
        impl From<&Value> for $spec {
            fn from(json: &Value) -> Self {
                read_lenient(json)
            }
        }
    )*};
}

read_from_json!(AssetSpec, VolumeSpec, NodeSpec, ClusterSpec, AddressPools);

impl NetworkSpec {
    /// The built-in engine drivers with which each host's engine creates the network separately.
    pub const LOCAL_DRIVERS: [&str; 3] = ["macvlan", "ipvlan", "bridge"];

    pub fn is_engine_local(&self) -> bool {
        Self::LOCAL_DRIVERS.contains(&self.driver.as_str())
    }

    /// The name of the engine's config-only network that this one is created from.
    pub fn config_name(&self) -> Option<&str> {
        Some(self.config_from.network.as_str()).filter(|name| !name.is_empty())
    }
}
