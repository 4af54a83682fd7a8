//! The probed state of a remote host, and the setup steps that it still needs. This module does no IO.

use std::collections::BTreeMap;

use membership::wire::{MIN_PROTOCOL_VERSION, PREVIOUS_RELEASE};
use serde::Deserialize;
use shoal_model::io::problem::ProblemKind;
use shoal_wire::v1::Problem;

use super::release::Version;
use crate::client::docker::parse;

const NEEDS_ROOT: &str =
    "root access is required: log in as root, or as a user who can run sudo without a password";

/// The parts of a node's status that the setup depends on. The others must not keep a node of any version from being recognised.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    cluster: NodeCluster,
    node: Identified,
    members: Vec<Addressed>,
    services: ServiceCount,
    problems: Vec<Problem>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Identified {
    id: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NodeCluster {
    id: String,
    name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Addressed {
    is_me: bool,
    addr: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceCount {
    count: u64,
}

/// A running node and its binary.
#[derive(Clone, Debug, Default)]
pub(crate) struct Installation {
    pub(crate) node: String,
    pub(crate) machine: String,
    pub(crate) path: String,
    /// The output of `--version` of the running process, which may be older than the file.
    pub(crate) version: String,
    /// Whether the binary belongs to the Debian package.
    pub(crate) is_packaged: bool,
}

/// Properties of this binary, this node's cluster and the command, to compare the new host with.
#[derive(Clone, Debug)]
pub(crate) struct LocalInfo {
    /// The architecture of this binary, if that is what the host gets.
    pub(crate) machine: Option<String>,
    pub(crate) version: String,
    /// `None` for the host that starts a new cluster.
    pub(crate) cluster: Option<String>,
    pub(crate) installs_docker: bool,
    /// Whether the host gets a new configuration file.
    pub(crate) configures: bool,
}

/// A setup step. Steps run in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetupStep {
    /// Copy this binary, or that of a release, to the host.
    Binary,
    /// Install the distribution's Docker package.
    Docker,
    /// Install nftables and iptables beside an existing Docker.
    FirewallTools,
    /// Install restic, which the two steps above include.
    Restic,
    /// Write the configuration file, and restart the node if it runs.
    Config,
    /// Write the systemd unit.
    Unit,
    /// Start the node, and enable it at boot.
    Start,
    Join,
}

/// The facts that `probe.sh` prints about a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostProbe {
    facts: BTreeMap<String, String>,
    /// The status of the host's node, if one is running.
    node: Option<NodeStatus>,
}

impl HostProbe {
    pub(crate) fn parse(text: &str) -> Self {
        let mut facts: BTreeMap<String, String> = text
            .lines()
            .filter_map(|line| line.trim_end().split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let node = facts.remove("node").and_then(|text| serde_json::from_str(&text).ok());
        Self { facts, node: node.and_then(|json| parse(&json)) }
    }

    pub(super) fn fact(&self, name: &str) -> &str {
        self.facts.get(name).map(String::as_str).unwrap_or_default()
    }

    /// The architecture, as `uname -m` prints it.
    pub(crate) fn machine(&self) -> &str {
        self.fact("machine")
    }

    /// The prefix of privileged commands on the host.
    pub(crate) fn sudo(&self) -> &'static str {
        if self.fact("root") == "sudo" { "sudo -n " } else { "" }
    }

    /// Describes the node that systemd runs on the host.
    ///
    /// # Errors
    /// Says why that node cannot be upgraded from here.
    pub(crate) fn installation(&self) -> Result<Installation, String> {
        if self.fact("root") == "no" {
            return Err(NEEDS_ROOT.into());
        }
        // The unit may run a wrapper, such as `docker run`, which must not be replaced.
        if !self.fact("running").starts_with("shoal ") || self.node.is_none() {
            return Err(
                "shoal.service does not run a node on /run/shoal/docker.sock there: start it, or upgrade this host by hand"
                    .into(),
            );
        }
        for setting in self.fact("settings").split_whitespace() {
            if let Some(replacement) = shoal_settings::find_replacement(setting) {
                return Err(format!(
                    "its node has the setting {setting}, with which the new version does not start. Rename it to {replacement} in the configuration file. If it is a flag or a variable, rename that and restart the node"
                ));
            }
        }
        Ok(Installation {
            node: self.node_id().to_owned(),
            machine: self.fact("machine").to_owned(),
            path: self.fact("running_at").to_owned(),
            version: self.fact("running").to_owned(),
            is_packaged: self.fact("packaged") == "yes",
        })
    }

    /// Returns the version of the installed binary, if it can be executed.
    ///
    /// A client-only build does not count on a host without a running node, because it cannot start one.
    pub(crate) fn installed_version(&self) -> Option<&str> {
        let output = self.facts.get("program")?;
        if self.node.is_none() && output.contains("client only") {
            return None;
        }
        // The commit and protocol follow the version.
        output.strip_prefix("shoal ").unwrap_or(output).split(' ').next()
    }

    /// Returns the path of the installed binary, even if it cannot be executed.
    pub(crate) fn path(&self) -> Option<&str> {
        self.facts.get("at").map(String::as_str)
    }

    pub(crate) fn is_member_of(&self, cluster: &str) -> bool {
        self.node.as_ref().is_some_and(|status| status.cluster.id == cluster)
    }

    pub(crate) fn node_id(&self) -> &str {
        self.node.as_ref().map_or("", |status| &status.node.id)
    }

    pub(crate) fn cluster_name(&self) -> Option<&str> {
        self.node.as_ref()?.cluster.name.as_deref()
    }

    /// The `IP:PORT` of each member that its node knows of.
    pub(crate) fn member_addresses(&self) -> impl Iterator<Item = &str> {
        self.node.iter().flat_map(|status| &status.members).map(|member| member.addr.as_str())
    }

    /// The port at which its running node listens for other members.
    pub(crate) fn cluster_port(&self) -> Option<u16> {
        let own = self.node.as_ref()?.members.iter().find(|member| member.is_me)?;
        own.addr.rsplit(':').next()?.parse().ok()
    }

    /// Fails if its node knows that it was removed from its cluster.
    pub(crate) fn check_not_removed(&self) -> Result<(), String> {
        let mut problems = self.node.iter().flat_map(|status| &status.problems);
        let removal = problems.find(|problem| problem.kind == ProblemKind::Removed.name());
        removal.map_or(Ok(()), |problem| Err(problem.text.clone()))
    }

    /// Whether its node has peers or services, and so cannot join another cluster.
    pub(crate) fn is_in_use(&self) -> bool {
        self.node
            .as_ref()
            .is_some_and(|status| status.members.len() > 1 || status.services.count > 0)
    }

    /// Whether it has the data of a node that does not respond, and whose cluster is therefore unknown.
    pub(crate) fn has_stopped_node(&self) -> bool {
        self.node.is_none() && self.fact("data") == "yes"
    }

    /// Whether a new configuration file takes effect.
    pub(crate) fn can_be_configured(&self) -> bool {
        self.node.is_none() || !self.fact("unit").is_empty()
    }

    /// Returns the remaining setup steps. A member needs none, unless it gets a new configuration.
    ///
    /// # Errors
    /// Describes the unmet prerequisite and how to fix it. The host is unchanged.
    pub(crate) fn steps(&self, local: &LocalInfo) -> Result<Vec<SetupStep>, String> {
        if self.fact("root").is_empty() {
            return Err("the host returned no usable output: does the login start a shell?".into());
        }
        if self.fact("system") != "Linux" {
            return Err(format!("it runs {}; shoal needs Linux", self.fact("system")));
        }
        self.check_not_removed()?;
        if local.cluster.as_deref().is_some_and(|cluster| self.is_member_of(cluster)) {
            return Ok(Vec::from_iter(local.configures.then_some(SetupStep::Config)));
        }
        let members = self.node.as_ref().map_or(0, |status| status.members.len());
        if members > 1 {
            return Err(format!(
                "it belongs to another cluster of {members} members: run `shoal leave` there first"
            ));
        }
        if self.fact("root") == "no" {
            return Err(NEEDS_ROOT.into());
        }
        if let Some(version) = self.installed_version()
            && Version::parse(self.fact("program"))
                .is_ok_and(|own| own.protocol < Some(MIN_PROTOCOL_VERSION))
        {
            return Err(format!(
                "it has shoal {version}, but the cluster needs {PREVIOUS_RELEASE} or later: upgrade or uninstall it first"
            ));
        }
        let lacks_engine = self.fact("engine").is_empty();
        if lacks_engine && !self.fact("dockerd").is_empty() {
            return Err(
                "Docker is installed, but there is no /var/run/docker.sock: run `systemctl enable --now docker` there"
                    .into(),
            );
        }
        if lacks_engine && (!local.installs_docker || self.fact("systemd").is_empty()) {
            return Err(
                "it has no Docker engine (no /var/run/docker.sock): install one first".into()
            );
        }
        if !matches!(self.fact("swarm"), "" | "inactive") {
            return Err(
                "it is in a Docker swarm, which uses the port that shoal needs: run `docker swarm leave` there first"
                    .into(),
            );
        }
        let mut steps = Vec::new();
        if self.installed_version().is_none() {
            if let Some(machine) = local.machine.as_deref()
                && machine != self.machine()
            {
                return Err(format!(
                    "its architecture is {}, but this binary is for {machine}: pass --from with a release, or install shoal there and add the host again",
                    self.machine()
                ));
            }
            steps.push(SetupStep::Binary);
        }
        if lacks_engine {
            steps.push(SetupStep::Docker);
        } else if local.installs_docker && self.fact("firewall_tools") == "missing" {
            steps.push(SetupStep::FirewallTools);
        } else if local.installs_docker && self.fact("restic") == "missing" {
            steps.push(SetupStep::Restic);
        }
        if local.configures {
            if !self.can_be_configured() {
                return Err(
                    "its node does not run under systemd, so --config cannot restart it: configure it by hand".into(),
                );
            }
            steps.push(SetupStep::Config);
        }
        if self.node.is_none() {
            if self.fact("systemd").is_empty() {
                return Err(
                    "it has no systemd to start the node: start `shoal up` with its init system, then run `shoal join`"
                        .into(),
                );
            }
            if self.fact("unit").is_empty() {
                steps.push(SetupStep::Unit);
            }
            steps.push(SetupStep::Start);
        }
        if local.cluster.is_some() {
            steps.push(SetupStep::Join);
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local() -> LocalInfo {
        LocalInfo {
            machine: Some("x86_64".into()),
            version: "0.1.0".into(),
            cluster: Some("c1".into()),
            installs_docker: false,
            configures: false,
        }
    }

    const BARE: &str =
        "root=yes\nsystem=Linux\nmachine=x86_64\nsystemd=yes\nengine=yes\nswarm=inactive\n";

    fn steps(text: &str) -> Result<Vec<SetupStep>, String> {
        HostProbe::parse(text).steps(&local())
    }

    #[test]
    fn only_missing_steps_are_planned() {
        let all = vec![SetupStep::Binary, SetupStep::Unit, SetupStep::Start, SetupStep::Join];
        assert_eq!(steps(BARE), Ok(all));
        let program = "program=shoal 9.0.0 (commit 1a2b3c4, protocol 99)\n";
        let installed = format!("{BARE}at=/usr/bin/shoal\n{program}unit=yes\nnode=\n");
        assert_eq!(steps(&installed), Ok(vec![SetupStep::Start, SetupStep::Join]));
        let broken = installed.replace(program, "");
        assert_eq!(steps(&broken), Ok(vec![SetupStep::Binary, SetupStep::Start, SetupStep::Join]));
        let alone = r#"{"cluster": {"id": "c2"}, "members": [{}]}"#;
        assert_eq!(steps(&format!("{installed}node={alone}\n")), Ok(vec![SetupStep::Join]));
        let member = r#"{"cluster": {"id": "c1"}, "members": [{}, {}]}"#;
        assert_eq!(steps(&format!("{installed}node={member}\n")), Ok(Vec::new()));
        assert_eq!(HostProbe::parse(&installed).installed_version(), Some("9.0.0"));
        let unsupported = installed.replace("protocol 99", "protocol 21");
        assert!(steps(&unsupported).unwrap_err().contains("upgrade or uninstall it"));
    }

    #[test]
    fn a_client_only_build_is_replaced_before_the_node_starts() {
        let program = "program=shoal 0.5.0 (client only, commit 1a2b3c4, protocol 10)";
        let planned = steps(&format!("{BARE}at=/usr/local/bin/shoal\n{program}\nnode=\n"));
        assert_eq!(planned, steps(BARE));
    }

    #[test]
    fn docker_is_installed_only_where_there_is_none() {
        let local = LocalInfo { installs_docker: true, ..local() };
        let installs = |engine: &str| {
            let steps = HostProbe::parse(&BARE.replace("engine=yes", engine)).steps(&local);
            steps.map(|steps| steps.contains(&SetupStep::Docker))
        };
        assert_eq!((installs(""), installs("engine=yes")), (Ok(true), Ok(false)));
        let without_nft = HostProbe::parse(&format!("{BARE}firewall_tools=missing"));
        assert!(without_nft.steps(&local).unwrap().contains(&SetupStep::FirewallTools));
        assert!(installs("dockerd=yes").unwrap_err().contains("enable --now docker"));
    }

    #[test]
    fn restic_is_installed_beside_an_existing_docker_unless_packages_are_refused() {
        let probe = HostProbe::parse(&format!("{BARE}restic=missing"));
        let installs = |installs_docker| {
            let steps = probe.steps(&LocalInfo { installs_docker, ..local() });
            steps.unwrap().contains(&SetupStep::Restic)
        };
        assert_eq!([installs(true), installs(false)], [true, false]);
    }

    #[test]
    fn a_unit_that_runs_another_program_is_not_upgraded() {
        let probe =
            |version: &str| HostProbe::parse(&format!("{BARE}running={version}\nnode={{}}"));
        assert!(probe("shoal 0.4.0").installation().is_ok());
        assert!(probe("Docker version 28").installation().unwrap_err().contains("by hand"));
    }

    #[test]
    fn a_removed_setting_is_found_before_an_upgrade() {
        let script = crate::hosts::PROBE_SCRIPT;
        let function = &script[script.find("list_settings() {").unwrap()..];
        let function = &function[..function.find("\n}\n").unwrap() + 3];
        let fact = script.lines().find(|line| line.contains("fact settings")).unwrap();
        let script = format!(r#"fact() {{ echo "$1=$2"; }}; process=./exe; {function}{fact}"#);
        for (flag, variable, key, is_refused) in [
            ("--token=hunter2", "SHOAL_TOKEN=hunter2", "# hosts_calm = '1m'", false),
            ("--hosts-calm=1m", "A=1", "", true),
            ("--hosts-dry-run", "SHOAL_HOSTS_CALM=1m", "", true),
            ("--hosts-dry-run", "A=1", "name = 'a'\r\n \"hosts_calm\" = '1m'", true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let cmdline = format!("shoal\0up\0--config\0own.toml\0{flag}\0");
            let environ = format!("{variable}\0");
            for (name, text) in [("cmdline", &*cmdline), ("environ", &*environ), ("own.toml", key)]
            {
                std::fs::write(directory.path().join(name), text).unwrap();
            }
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", &script]).env("as_root", "").current_dir(directory.path());
            let facts = String::from_utf8(shell.output().unwrap().stdout).unwrap();
            assert!(facts.contains("config") && !facts.contains("hunter2"), "{facts}");
            let probe = HostProbe::parse(&format!("{BARE}running=shoal 0.7.0\n{facts}node={{}}"));
            let refusal = probe.installation().err().unwrap_or_default();
            assert_eq!(refusal.contains("hosts_scale_down_delay"), is_refused, "{facts}");
        }
    }

    #[test]
    fn unmet_prerequisites_are_reported_with_a_fix() {
        let error_with = |from: &str, to: &str| steps(&BARE.replace(from, to)).unwrap_err();
        assert!(error_with("root=yes", "root=no").contains("sudo without a password"));
        assert!(error_with("engine=yes", "").contains("no Docker engine"));
        assert!(error_with("swarm=inactive", "swarm=active").contains("docker swarm leave"));
        assert!(error_with("x86_64", "aarch64").contains("for x86_64"));
        assert!(error_with("systemd=yes", "").contains("no systemd"));
        assert!(error_with("Linux", "Darwin").contains("Darwin"));
        assert!(steps("Welcome!\n").unwrap_err().contains("shell"));
        let other = r#"node={"cluster": {"id": "c2"}, "members": [{}, {}, {}]}"#;
        assert!(steps(&format!("{BARE}{other}")).unwrap_err().contains("of 3 members"));
    }
}
