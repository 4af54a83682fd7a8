//! The probed state of a remote host, and the setup steps that it still needs. This module does no IO.

use std::collections::BTreeMap;

use crate::json::text;
use serde_json::Value;

/// Properties of this binary and this node's cluster, to compare the new host with.
#[derive(Clone, Debug)]
pub(crate) struct LocalInfo {
    pub(crate) machine: String,
    pub(crate) version: String,
    pub(crate) cluster: String,
}

/// A setup step. Steps run in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetupStep {
    /// Copy this binary to the host.
    Binary,
    /// Write the systemd unit.
    Unit,
    /// Start the node, and enable it at boot.
    Start,
    Join,
}

/// The facts that `probe.sh` prints about a host.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct HostProbe {
    facts: BTreeMap<String, String>,
    /// The status of the host's node, if one is running.
    node: Value,
}

impl HostProbe {
    pub(crate) fn parse(text: &str) -> Self {
        let mut facts: BTreeMap<String, String> = text
            .lines()
            .filter_map(|line| line.trim_end().split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let node = facts.remove("node").and_then(|text| serde_json::from_str(&text).ok());
        Self { facts, node: node.unwrap_or_default() }
    }

    fn fact(&self, name: &str) -> &str {
        self.facts.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Whether privileged commands on the host need `sudo`.
    pub(crate) fn needs_sudo(&self) -> bool {
        self.fact("root") == "sudo"
    }

    /// Returns the version of the installed binary, if it can be executed.
    pub(crate) fn installed_version(&self) -> Option<&str> {
        let output = self.facts.get("program")?;
        // Since 0.4.0 the commit and protocol follow the version.
        output.strip_prefix("shoal ").unwrap_or(output).split(' ').next()
    }

    /// Returns the path of the installed binary, even if it cannot be executed.
    pub(crate) fn path(&self) -> Option<&str> {
        self.facts.get("at").map(String::as_str)
    }

    /// Returns the remaining setup steps, or none if the host is already a member.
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
        let cluster = text(&self.node["cluster"]["id"]);
        if cluster == local.cluster {
            return Ok(Vec::new());
        }
        let members = self.node["members"].as_array().map_or(0, Vec::len);
        if members > 1 {
            return Err(format!(
                "it belongs to another cluster of {members} members: run `shoal leave` there first"
            ));
        }
        if self.fact("root") == "no" {
            return Err(
                "root access is required: log in as root, or as a user who can run sudo without a password"
                    .into(),
            );
        }
        if self.fact("engine").is_empty() {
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
            if self.fact("machine") != local.machine {
                return Err(format!(
                    "its architecture is {}, but this binary is for {}: install shoal there, then add the host again",
                    self.fact("machine"),
                    local.machine
                ));
            }
            steps.push(SetupStep::Binary);
        }
        if self.node.is_null() {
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
        steps.push(SetupStep::Join);
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local() -> LocalInfo {
        LocalInfo { machine: "x86_64".into(), version: "0.1.0".into(), cluster: "c1".into() }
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
        let installed = format!("{BARE}at=/usr/bin/shoal\nprogram=shoal 0.1.0\nunit=yes\nnode=\n");
        assert_eq!(steps(&installed), Ok(vec![SetupStep::Start, SetupStep::Join]));
        let broken = installed.replace("program=shoal 0.1.0\n", "");
        assert_eq!(steps(&broken), Ok(vec![SetupStep::Binary, SetupStep::Start, SetupStep::Join]));
        let alone = r#"{"cluster": {"id": "c2"}, "members": [{}]}"#;
        assert_eq!(steps(&format!("{installed}node={alone}\n")), Ok(vec![SetupStep::Join]));
        let member = r#"{"cluster": {"id": "c1"}, "members": [{}, {}]}"#;
        assert_eq!(steps(&format!("{installed}node={member}\n")), Ok(Vec::new()));
        assert_eq!(HostProbe::parse(&installed).installed_version(), Some("0.1.0"));
        let newer = installed.replace("0.1.0", "0.2.0 (commit 1a2b3c4, protocol 10)");
        assert_eq!(HostProbe::parse(&newer).installed_version(), Some("0.2.0"));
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
