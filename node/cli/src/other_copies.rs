//! Finds out whether a project may be running elsewhere: beyond a network partition, or under Compose on any host. A command that
//! replaces or moves the project's data asks this first.

use std::collections::BTreeSet;

use shoal_wire::v1::{ComposeContainer, HostLeftovers, Member};

use crate::client::Client;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::previous;
use crate::volumes::removal::{ask_hosts, read_usage};

/// The report of each member of the cluster.
pub(crate) struct Reports(Vec<HostLeftovers>);

impl Reports {
    /// With an empty `stack`, it only finds out which hosts respond.
    pub(crate) async fn read(client: &Client, stack: &str) -> Result<Self, Failure> {
        Ok(Self(ask_hosts(client, stack, &BTreeSet::new()).await?))
    }

    /// Fails unless most hosts have responded. The members' states would not do, because they lag behind a partition.
    pub(crate) fn check_majority(&self) -> Outcome {
        let silent = self.0.iter().filter(|host| host.found.is_none());
        let silent = Vec::from_iter(silent.map(|host| host.host.as_str()));
        if silent.len() * 2 < self.0.len() {
            return Ok(());
        }
        Err(refuse(&format!(
            "only {} of {} hosts respond, so the others may be running the services, with newer data. Run the command where most hosts can be reached, or bring them back. If they are gone for good, first run `shoal node rm {}`",
            self.0.len() - silent.len(),
            self.0.len(),
            silent.join(" ")
        )))
    }

    /// Names those containers of the Compose project that `is_rival` selects by their host's id. Returns `None` if there are none.
    pub(crate) fn name_compose_containers(
        &self,
        is_rival: impl Fn(&str, &ComposeContainer) -> bool,
    ) -> Option<String> {
        let mut names: Vec<String> = Vec::new();
        for HostLeftovers { id, host, found } in &self.0 {
            let containers = found.iter().flat_map(|found| &found.compose_containers);
            let rivals = containers.filter(|container| is_rival(id, container));
            names.extend(rivals.map(|container| format!("{} on {host}", container.name)));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }
}

/// Names the hosts on which Compose's containers cannot be found.
pub(crate) async fn warn_of_unchecked_hosts(client: &Client) -> Outcome {
    let mut members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    members.retain(|member| {
        member.state == "down" || member.state != "left" && previous::runs_on(member)
    });
    if !members.is_empty() {
        note(format!(
            "warning: make sure that Compose does not run the project on these hosts, which are down or have an older shoal: {}",
            Vec::from_iter(members.into_iter().map(|member| member.name)).join(", ")
        ));
    }
    Ok(())
}

pub(crate) fn refuse(reason: &str) -> Failure {
    Failure::failed(escape::line(&format!("{reason}. Nothing was changed")))
}

/// Fails if a container outside the cluster writes one of the volumes. A node would refuse only the import itself.
pub(crate) async fn check_no_writers(client: &Client, volumes: &[&str]) -> Outcome {
    let names = volumes.iter().map(|name| (*name).to_owned()).collect();
    for report in read_usage(client, &names).await? {
        for (name, volume) in report.usage.iter().flat_map(|usage| &usage.volumes) {
            // A host may use the same name for something unrelated.
            if let Some(container) = volume.containers.first()
                && (volume.is_marked || volume.is_of_project)
            {
                let host = &report.host;
                return Err(refuse(&format!(
                    "container {container} on {host} writes volume {name}: stop it first"
                )));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use shoal_wire::v1::Leftovers;

    use super::*;

    #[test]
    fn half_of_the_hosts_are_no_majority() {
        for (responding, all, is_majority) in
            [(1, 1, true), (1, 2, false), (2, 3, true), (2, 4, false)]
        {
            let report = |number: usize| HostLeftovers {
                found: (number < responding).then(Leftovers::default),
                ..HostLeftovers::default()
            };
            let reports = Reports((0..all).map(report).collect());
            assert_eq!(reports.check_majority().is_ok(), is_majority, "{responding} of {all}");
        }
    }
}
