//! A volume follows its service's constraints even if they change while no task runs.

use serde_json::json;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

#[test]
fn volume_on_an_excluded_host_is_copied_to_an_eligible_one() {
    let mut script = Script::of(7_201, 3);
    let only_on = |script: &Script, host| json!({ "Constraints": [format!("node.id=={}", script.id(h(host)))] });
    let mut db = service("db", "sim/web", 1);
    let options = json!({ "Labels": { "shoal.copies": "1" } });
    db["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([{ "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options }]);
    db["TaskTemplate"]["Placement"] = only_on(&script, 0);
    let id = script.create(h(0), db);
    script.wait_converged(60);
    script.pass(30);
    script.scale(h(0), id, 0).unwrap();
    script.pass(30);
    let placement = only_on(&script, 2);
    script.update(h(0), id, |spec| spec["TaskTemplate"]["Placement"] = placement).unwrap();
    script.scale(h(0), id, 1).unwrap();
    script.wait("the task runs on the new host", 60, |script| script.counts(id) == [0, 0, 1]);
    script.pass(30);
    script.done();
}
