//! Chooses the host through which `shoal node add` builds a cluster, if this machine knows of none. This module does no IO.
//!
//! A host that is down looks like one that has no cluster. A new cluster is therefore started only if every sign of an existing one
//! is absent: here, and on each of the listed hosts.

use super::probe::HostProbe;

/// Returns the first host whose cluster is in use, or else the first one.
///
/// # Errors
/// Names a host that could be a member of a cluster that the others should join.
pub(super) fn choose<'a>(
    probes: &'a [(&'a str, Result<HostProbe, String>)],
) -> Result<(&'a str, &'a HostProbe), String> {
    let reached = probes.iter().filter_map(|(host, probe)| Some((*host, probe.as_ref().ok()?)));
    let is_member = |probe: &HostProbe| probe.is_in_use() && probe.check_not_removed().is_ok();
    if let Some(member) = reached.clone().find(|(_, probe)| is_member(probe)) {
        return Ok(member);
    }
    for (host, probe) in probes {
        match probe {
            Err(reason) => return Err(format!("{host}: {reason}")),
            Ok(probe) if probe.has_stopped_node() => {
                return Err(format!(
                    "{host}: its node is not running, and may belong to a cluster. Run `systemctl start shoal` there"
                ));
            }
            Ok(probe) => probe.check_not_removed().map_err(|reason| format!("{host}: {reason}"))?,
        }
    }
    reached.into_iter().next().ok_or_else(|| "no host was given".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_started_only_if_no_host_can_have_one() {
        let choose = |facts: [Option<&str>; 2]| {
            let [a, b] = facts.map(|text| text.map(HostProbe::parse).ok_or("timeout".to_owned()));
            choose(&[("a", a), ("b", b)]).map(|(host, _)| host.to_owned())
        };
        let (fresh, stopped) = (Some("root=yes"), Some("data=yes\nnode="));
        let idle = Some("data=yes\nnode={\"members\": [{}], \"services\": {\"count\": 0}}");
        let busy = Some("data=yes\nnode={\"members\": [{}], \"services\": {\"count\": 1}}");
        let member = Some("data=yes\nnode={\"members\": [{}, {}]}");
        assert_eq!(choose([fresh, idle]), Ok("a".into()));
        for (other, used) in [(fresh, busy), (idle, member), (None, member), (stopped, member)] {
            assert_eq!(choose([other, used]), Ok("b".into()));
        }
        assert_eq!(choose([fresh, None]), Err("b: timeout".into()));
        assert!(choose([fresh, stopped]).unwrap_err().contains("b: its node is not running"));
    }
}
