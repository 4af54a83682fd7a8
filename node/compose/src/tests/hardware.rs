use serde_json::{Value, json};

use super::{LAPTOP, project, stack};
use crate::translate;

fn reserving(request: Value) -> Value {
    json!({"deploy": {"resources": {"reservations": {"devices": [request]}}}})
}

fn cdi_device(target: &str) -> Value {
    json!({"devices": [{"source": "a.com/b=0", "target": target, "permissions": "rwm"}]})
}

#[test]
fn each_key_becomes_an_entry_of_the_label() {
    for (service, expected) in [
        (json!({"gpus": [{"count": -1}]}), "count=all capability=gpu"),
        (
            json!({"gpus": [{"driver": "nvidia", "count": 2, "capabilities": ["gpu", "video"], "options": {"a": "b"}}]}),
            "driver=nvidia count=2 capability=video capability=gpu option.a=b",
        ),
        (
            reserving(json!({"device_ids": ["0", "3"], "capabilities": ["gpu"]})),
            "id=0 id=3 capability=gpu",
        ),
        (cdi_device("a.com/b=0"), "a.com/b=0"),
        (json!({"devices": ["a.com/b=0", {"source": "/dev/a"}]}), "a.com/b=0,/dev/a:/dev/a:rwm"),
        (
            json!({"runtime": "runsc", "pid": "host", "labels": {"shoal.devices": "/dev/kvm"}}),
            "/dev/kvm,runtime=runsc,pid=host",
        ),
    ] {
        let fields = stack(json!({"ml": service})).services[0].fields();
        assert_eq!(fields.container().labels["shoal.devices"], expected);
    }
}

#[test]
fn a_request_that_would_mean_something_else_is_refused() {
    for (service, expected) in [
        (json!({"pid": "service:db"}), "ml.pid: 'pid=service:db' is not supported"),
        (json!({"runtime": "runc,/dev/sda"}), "commas or spaces"),
        (json!({"gpus": [{"device_ids": ["0,1"]}]}), "as a list"),
        (json!({"gpus": [{"count": 1, "colour": "red"}]}), "gpus.colour: not supported"),
        (reserving(json!({"capabilities": ["gpu"]})), "a count of all or of 1 or more"),
        (json!({"devices": ["pid=host"]}), "name each device"),
        (cdi_device("1"), "without a target"),
    ] {
        let refusals = translate(&project(json!({"ml": service})), &LAPTOP).unwrap_err();
        assert!(refusals.len() == 1 && refusals[0].contains(expected), "{refusals:?}");
    }
}
