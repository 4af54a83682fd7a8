//! What was found on a host, and what is still to be done there. Nothing here touches the host.

use std::collections::BTreeMap;

use serde_json::Value;

/// What the new host is compared with: this program and this node's cluster.
#[derive(Clone, Debug)]
pub(crate) struct Here {
    pub(crate) machine: String,
    pub(crate) version: String,
    pub(crate) cluster: String,
}

/// One thing to do on a host, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Copy this program there.
    Program,
    /// Write the service's unit.
    Unit,
    /// Start the node, now and at each boot.
    Start,
    Join,
}

/// The facts that `look.sh` prints.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Found {
    facts: BTreeMap<String, String>,
    /// What the host's node says of itself, where one runs.
    node: Value,
}

impl Found {
    pub(crate) fn read(text: &str) -> Self {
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

    /// Commands there that change something need `sudo`.
    pub(crate) fn by_sudo(&self) -> bool {
        self.fact("root") == "sudo"
    }

    /// The version of the program that is there already, if it runs.
    pub(crate) fn program(&self) -> Option<&str> {
        let said = self.facts.get("program")?;
        Some(said.strip_prefix("shoal ").unwrap_or(said))
    }

    /// Where the program is, also one that does not run.
    pub(crate) fn path(&self) -> Option<&str> {
        self.facts.get("at").map(String::as_str)
    }

    /// What is to be done; nothing where the host is a member already.
    ///
    /// # Errors
    /// What stands in the way, and what to do about it. Nothing was changed.
    pub(crate) fn steps(&self, here: &Here) -> Result<Vec<Step>, String> {
        if self.fact("root").is_empty() {
            return Err("the login gave no answer that can be read: does it start a shell?".into());
        }
        if self.fact("system") != "Linux" {
            return Err(format!("it runs {}; shoal needs Linux", self.fact("system")));
        }
        let cluster = self.node["cluster"]["id"].as_str().unwrap_or_default();
        if cluster == here.cluster {
            return Ok(Vec::new());
        }
        let members = self.node["members"].as_array().map_or(0, Vec::len);
        if members > 1 {
            return Err(format!(
                "it belongs to another cluster, of {members} members: `shoal leave` there first"
            ));
        }
        if self.fact("root") == "no" {
            return Err(
                "this needs root there: log in as root, or as somebody who may use sudo without a password"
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
                "it is in a Docker swarm, which holds the port that shoal needs: `docker swarm leave` there first"
                    .into(),
            );
        }
        let mut steps = Vec::new();
        if self.program().is_none() {
            if self.fact("machine") != here.machine {
                return Err(format!(
                    "it is a {} machine, and this program is for {}: install shoal there, then add it again",
                    self.fact("machine"),
                    here.machine
                ));
            }
            steps.push(Step::Program);
        }
        if self.node.is_null() {
            if self.fact("systemd").is_empty() {
                return Err(
                    "it has no systemd to start the node: start `shoal up` there by what it has, then `shoal join`"
                        .into(),
                );
            }
            if self.fact("unit").is_empty() {
                steps.push(Step::Unit);
            }
            steps.push(Step::Start);
        }
        steps.push(Step::Join);
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn here() -> Here {
        Here { machine: "x86_64".into(), version: "0.1.0".into(), cluster: "c1".into() }
    }

    const BARE: &str =
        "root=yes\nsystem=Linux\nmachine=x86_64\nsystemd=yes\nengine=yes\nswarm=inactive\n";

    fn steps(text: &str) -> Result<Vec<Step>, String> {
        Found::read(text).steps(&here())
    }

    #[test]
    fn only_what_is_missing_is_done() {
        let all = vec![Step::Program, Step::Unit, Step::Start, Step::Join];
        assert_eq!(steps(BARE), Ok(all));
        let installed = format!("{BARE}at=/usr/bin/shoal\nprogram=shoal 0.1.0\nunit=yes\nnode=\n");
        assert_eq!(steps(&installed), Ok(vec![Step::Start, Step::Join]));
        let broken = installed.replace("program=shoal 0.1.0\n", "");
        assert_eq!(steps(&broken), Ok(vec![Step::Program, Step::Start, Step::Join]));
        let alone = r#"{"cluster": {"id": "c2"}, "members": [{}]}"#;
        assert_eq!(steps(&format!("{installed}node={alone}\n")), Ok(vec![Step::Join]));
        let member = r#"{"cluster": {"id": "c1"}, "members": [{}, {}]}"#;
        assert_eq!(steps(&format!("{installed}node={member}\n")), Ok(Vec::new()));
        assert_eq!(Found::read(&installed).program(), Some("0.1.0"));
    }

    #[test]
    fn what_stands_in_the_way_is_named_with_the_cure() {
        let but = |from: &str, to: &str| steps(&BARE.replace(from, to)).unwrap_err();
        assert!(but("root=yes", "root=no").contains("sudo without a password"));
        assert!(but("engine=yes", "").contains("no Docker engine"));
        assert!(but("swarm=inactive", "swarm=active").contains("docker swarm leave"));
        assert!(but("x86_64", "aarch64").contains("for x86_64"));
        assert!(but("systemd=yes", "").contains("no systemd"));
        assert!(but("Linux", "Darwin").contains("Darwin"));
        assert!(steps("Welcome!\n").unwrap_err().contains("shell"));
        let other = r#"node={"cluster": {"id": "c2"}, "members": [{}, {}, {}]}"#;
        assert!(steps(&format!("{BARE}{other}")).unwrap_err().contains("of 3 members"));
    }
}
