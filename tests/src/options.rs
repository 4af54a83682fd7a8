//! Options for a testbed's hosts and the shoal nodes on them.

use std::path::PathBuf;

use crate::router::Site;
use crate::switch::Families;

/// Testbed options. The default is three hosts.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of hosts.
    pub hosts: usize,
    /// The number of hosts, starting with the first, that have cgroup v2 and a current engine with the containerd image
    /// store. The others, and hosts with systemd, have the machine's cgroups and engine.
    pub current_hosts: usize,
    /// The name of a persistent testbed, which runs until it is removed manually. An unnamed testbed is removed when
    /// its process exits or is killed.
    pub name: Option<String>,
    /// Size in MiB of a separate disk for shoal's data on each host, for injecting disk faults.
    pub disk_mib: Option<u32>,
    /// Make each crash a power cut, which loses the writes to volumes and to shoal's data that were not synced. Both get disks of
    /// their own, so only the host can read them. Not for hosts with systemd.
    pub power_cuts: bool,
    /// Keep the engines' images and containers in memory. This is the default in tests, but not in benchmarks.
    pub engines_in_memory: bool,
    /// Start engines with `--live-restore`: their containers outlive them.
    pub live_restore: bool,
    /// Boot each host with systemd, which starts the engine. shoal is then installed as a package, and the settings below do not apply.
    pub systemd: bool,
    /// `--profile` of shoal on all hosts.
    pub profile: Option<String>,
    /// `--zone` of each host, by index. Hosts beyond the end of the list have none.
    pub zones: Vec<String>,
    /// Extra flags for `shoal up`.
    pub flags: Vec<String>,
    /// Environment of `shoal up`.
    pub env: Vec<(String, String)>,
    /// Give the hosts public instead of private addresses.
    pub public: bool,
    /// Give each host a second interface, `eth1`, on a private network without a default route. Faults apply to both.
    pub private_network: bool,
    /// The address families of the hosts. Those behind NAT, and those that change their address, need IPv4.
    pub families: Families,
    /// The hosts that are behind NAT. The others are plugged into the switch.
    pub sites: Vec<Site>,
    /// The shoal binary. Defaults to `SHOAL_BIN` or a binary in the target directory.
    pub shoal: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            hosts: 3,
            current_hosts: 0,
            name: None,
            disk_mib: None,
            power_cuts: false,
            engines_in_memory: cfg!(feature = "real-hosts"),
            live_restore: false,
            systemd: false,
            profile: None,
            zones: Vec::new(),
            flags: Vec::new(),
            env: Vec::new(),
            public: false,
            private_network: false,
            families: Families::Ipv4,
            sites: Vec::new(),
            shoal: None,
        }
    }
}

impl Options {
    /// The default for so many hosts.
    pub fn hosts(hosts: usize) -> Options {
        Options { hosts, ..Options::default() }
    }

    /// Like [`Options::hosts`], with cgroup v2 and a current engine on all of them.
    pub fn current(hosts: usize) -> Options {
        Options { current_hosts: hosts, ..Options::hosts(hosts) }
    }
}
