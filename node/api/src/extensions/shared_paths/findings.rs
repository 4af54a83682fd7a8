//! Compares what several hosts find at one path, and describes the result.

use std::collections::BTreeMap;

use shoal_volumes::host_paths::{PathIdentity, PathState};

const MAX_LISTED_HOSTS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Findings<'a> {
    /// The hosts that can write the path. All hosts of a group are known to see the same directory.
    groups: Vec<Vec<(&'a str, PathIdentity)>>,
    missing: Vec<&'a str>,
    read_only: Vec<&'a str>,
    /// The hosts that cannot tell, by reason.
    unknown: BTreeMap<String, Vec<&'a str>>,
}

impl<'a> Findings<'a> {
    /// `states` are paired with the names of their hosts.
    pub(super) fn of(states: impl Iterator<Item = (&'a str, PathState)>) -> Self {
        let (mut findings, mut states) = (Self::default(), Vec::from_iter(states));
        states.sort_by(|one, other| one.0.cmp(other.0));
        for (host, state) in states {
            match state {
                PathState::Writable(identity) => findings.add_to_group(host, identity),
                PathState::ReadOnly => findings.read_only.push(host),
                PathState::Missing => findings.missing.push(host),
                PathState::Unknown(reason) => {
                    findings.unknown.entry(reason).or_default().push(host)
                }
            }
        }
        findings
    }

    /// Every pair is compared, because a client of a file server also matches a clone of that server's disk.
    fn add_to_group(&mut self, host: &'a str, identity: PathIdentity) {
        let is_same = |(_, other): &(&str, PathIdentity)| identity.is_same(other) == Some(true);
        match self.groups.iter_mut().find(|group| group.iter().all(is_same)) {
            Some(group) => group.push((host, identity)),
            None => self.groups.push(vec![(host, identity)]),
        }
    }

    fn has_different_directories(&self) -> bool {
        let all = || self.groups.iter().flatten().map(|(_, identity)| identity);
        all().any(|one| all().any(|other| one.is_same(other) == Some(false)))
    }

    /// Whether the attributes of the directories show neither that they are the same, nor that they differ.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.groups.len() > 1 && !self.has_different_directories()
    }

    /// Whether some host is known to have another directory than the others, or none that it can write.
    pub(super) fn is_unshared(&self) -> bool {
        let is_missing_everywhere = self.groups.is_empty() && self.read_only.is_empty();
        self.has_different_directories()
            || !self.read_only.is_empty()
            || !self.missing.is_empty() && !is_missing_everywhere
    }

    /// Returns `None` if every host is known to see the same writable directory.
    pub(super) fn describe(&self, path: &str) -> Option<String> {
        let (mut problems, mut doubts) = (Vec::new(), Vec::new());
        if let [first, others @ ..] = &self.groups[..]
            && !others.is_empty()
        {
            let first = list(first.iter().map(|(host, _)| *host));
            let others = list(others.iter().flatten().map(|(host, _)| *host));
            if self.is_inconclusive() {
                doubts.push(format!(
                    "its attributes on {first} do not prove it to be the same as on {others}"
                ));
            } else {
                problems.push(format!("it is a different directory on {first} than on {others}"));
            }
        }
        for (hosts, problem) in
            [(&self.missing, "does not exist"), (&self.read_only, "is read-only")]
        {
            if !hosts.is_empty() {
                problems.push(format!("it {problem} on {}", list(hosts.iter().copied())));
            }
        }
        for (reason, hosts) in &self.unknown {
            doubts
                .push(format!("it was not examined on {} ({reason})", list(hosts.iter().copied())));
        }
        if problems.is_empty() {
            return (!doubts.is_empty()).then(|| format!(
                "{path} is not known to be shared, so on another host the service may start on other data: {}. Make sure that every host mounts the same network share there",
                doubts.join("; ")
            ));
        }
        if !self.is_unshared() {
            return Some(format!(
                "{path} is not known to be shared: {}. Check that the network share is mounted, and create the directory on it once",
                problems.join("; ")
            ));
        }
        let failure =
            if self.missing.is_empty() && self.read_only.is_empty() { "" } else { ", or fail" };
        Some(format!(
            "{path} is not shared, so on another host the service would start on other data{failure}: {}. Use a named volume, or stop the service and move its data to a network share that every host mounts there, or take the path out of x-shoal.host_paths and pin the service to the host that has its data, or drain the hosts that lack the share. If each host may have its own files, list the path in x-shoal.per_host, or for docker stack deploy in the label shoal.per-host",
            problems.join("; ")
        ))
    }
}

fn list<'a>(hosts: impl Iterator<Item = &'a str>) -> String {
    let hosts = Vec::from_iter(hosts);
    match hosts.split_at(hosts.len().min(MAX_LISTED_HOSTS)) {
        (all, []) => all.join(", "),
        (first, others) => format!("{} and {} more", first.join(", "), others.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_shared_only_if_every_host_confirms_it() {
        let writable = |device: Option<&str>, inode, nanoseconds| {
            let local_device = device.map(str::to_owned);
            PathState::Writable(PathIdentity { local_device, inode, changed: (1, nanoseconds) })
        };
        let share = writable(None, 7, 5);
        let describe = |last: PathState| {
            let states =
                [("h3", last), ("h1", writable(Some("server"), 7, 5)), ("h2", share.clone())];
            Findings::of(states.into_iter()).describe("/nfs")
        };
        assert_eq!(describe(share.clone()), None);
        let missing = [("h1", PathState::Missing), ("h2", PathState::Missing)];
        let missing = Findings::of(missing.into_iter()).describe("/nfs/db").unwrap();
        assert!(missing.contains("create the directory on it") && !missing.contains("per_host"));
        let differs =
            "would start on other data: it is a different directory on h1, h2 than on h3.";
        for (last, expected) in [
            (writable(Some("unmounted"), 8, 6), differs),
            (writable(Some("clone of the server"), 7, 5), differs),
            (PathState::Missing, "would start on other data, or fail: it does not exist on h3."),
            (PathState::ReadOnly, "would start on other data, or fail: it is read-only on h3."),
            (
                PathState::Unknown("hung".into()),
                "may start on other data: it was not examined on h3 (hung).",
            ),
            (
                writable(None, 7, 6),
                "may start on other data: its attributes on h1, h2 do not prove",
            ),
        ] {
            let warning = describe(last).unwrap();
            assert!(warning.contains(expected), "{warning}");
        }
    }
}
