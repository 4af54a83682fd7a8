//! Requests for devices and runtimes.

use super::worlds::{equal_hosts, request};
use crate::host::{DECLARED_HARDWARE, HARDWARE};
use crate::{Cluster, Constraint, Pending, eligible, misplaced};

#[test]
fn a_new_replica_needs_reported_hardware_and_a_running_one_outlasts_a_missing_report() {
    let mut hosts = equal_hosts(4);
    for (index, found) in [(0, "runtime=runc gpu"), (1, "a.com/gpu=0"), (2, "runtime=runc")] {
        hosts[index].engine_labels.insert(HARDWARE.to_owned(), found.to_owned());
    }
    hosts[2].node_labels.insert(DECLARED_HARDWARE.to_owned(), "gpu".to_owned());
    let cluster = Cluster::new(hosts.clone());
    let mut request = request(1);
    request.constraints.push(Constraint::hardware("gpu"));

    let refusals = [0, 1, 2, 3].map(|index| eligible(&cluster, &request, hosts[index].id).err());
    assert_eq!(refusals.each_ref().map(Option::is_none), [true, false, true, false]);
    let stays = [0, 1, 2, 3].map(|index| misplaced(&cluster, &request, hosts[index].id).is_none());
    assert_eq!(stays, [true, false, true, true]);

    let mut pending = Pending::default();
    refusals.into_iter().flatten().for_each(|refusal| pending.add("host", refusal));
    assert!(pending.to_string().ends_with(": gpu is missing on 2 nodes"), "{pending}");
}
