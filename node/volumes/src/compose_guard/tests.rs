//! The guard's decisions, for a host `h1` and a service `db` of the stack `shop`.

use membership::id::{ClusterId, NodeId};
use shoal_engine::owner::Owner;
use shoal_model::spec::schema::SubmittedSpec;

use super::*;

const OWNER: Owner = Owner { cluster: ClusterId(1), node: NodeId(1) };
const NOTICE: &str = "shop-is-run-by-shoal--use-shoal-deploy";

/// `change` edits the spec of a service that writes the volume `rows`.
fn service(replicas: u64, change: impl FnOnce(&mut Value)) -> Vec<GuardedService> {
    let mounts = json!([{"Type": "volume", "Source": "rows", "Target": "/db"}]);
    let mut spec = json!({
        "Name": "shop_db",
        "Labels": {"com.docker.stack.namespace": "shop"},
        "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}},
    });
    change(&mut spec);
    Vec::from_iter(GuardedService::new(&SubmittedSpec::of(&spec), ["id", "h1"], replicas))
}

fn container(name: &str, state: &str, labels: &Value, network: &str) -> ListedContainer {
    let mounts = json!([{"Type": "volume", "Name": "rows", "Destination": "/db", "RW": true}]);
    let listed = json!({
        "Id": name, "Names": [name], "State": state, "Labels": labels, "Mounts": mounts,
        "NetworkSettings": {"Networks": {network: {}}},
    });
    serde_json::from_value(listed).unwrap()
}

fn of_compose(key: &str) -> Value {
    json!({"com.docker.compose.project": "shop", "com.docker.compose.service": key, "com.docker.compose.oneoff": "False"})
}

fn placeholder(name: &str, state: &str) -> ListedContainer {
    let (node, cluster) = (OWNER.node.to_string(), OWNER.cluster.to_string());
    let labels = json!({ANCHOR_LABEL: node, label::CLUSTER: cluster, PLACEHOLDER_LABEL: "shop"});
    container(name, state, &labels, "none")
}

/// Describes the steps, except for the creation of the notice.
fn steps(services: &[GuardedService], containers: &[ListedContainer], volume: &str) -> String {
    let volumes = [volume.to_owned()].into();
    let steps = plan::reconcile(OWNER, services, containers, &volumes, &YieldedNames::default());
    let described = steps.into_iter().filter_map(|step| {
        Some(match step {
            GuardStep::Create(Placeholder { name, purpose, .. }) => match purpose {
                Purpose::RunningName => format!("run {name}"),
                Purpose::StoppedName => format!("create {name}"),
                Purpose::Notice => return None,
            },
            GuardStep::Defer => "defer".to_owned(),
            GuardStep::Start { id } => format!("start {id}"),
            GuardStep::Remove { id } => format!("remove {id}"),
            GuardStep::RemoveNotice { .. } => "remove the notice".to_owned(),
            GuardStep::Kill { id, .. } => format!("kill {id}"),
            GuardStep::Block { id } => format!("block {id}"),
            GuardStep::Unblock { id } => format!("unblock {id}"),
            GuardStep::Rename { name, .. } => format!("rename to {name}"),
        })
    });
    Vec::from_iter(described).join(", ")
}

#[test]
fn names_are_reserved_on_the_hosts_that_have_the_data() {
    let both = "run shop-db-1, create shop_db_1";
    let pin = |host: &'static str| {
        move |spec: &mut Value| {
            spec["TaskTemplate"]["Placement"]["Constraints"] =
                json!([format!("node.hostname=={host}")]);
        }
    };
    let mount = |mount: Value| {
        move |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount])
    };
    let standby = |spec: &mut Value| {
        pin("h2")(spec);
        spec["Labels"]["shoal.copies.rows"] = json!("1");
    };
    let dotted = |spec: &mut Value| {
        spec["Name"] = json!("shop_my-db");
        spec["TaskTemplate"]["Networks"] = json!([{"Target": "n", "Aliases": ["my.db"]}]);
    };
    let named = |spec: &mut Value| spec["Labels"]["x-shoal.container-name"] = json!("postgres");
    let per_replica = json!({"Type": "volume", "Source": "rows-{{.Task.Slot}}"});
    let read_only = json!({"Type": "volume", "Source": "rows", "ReadOnly": true});
    let share = json!({"Type": "bind", "Source": "/nfs/db"});
    for (services, volume, expected) in [
        (service(1, |_| {}), "rows", both),
        (service(1, |_| {}), "other", ""),
        (service(1, pin("h1")), "other", both),
        (service(1, pin("h2")), "rows", ""),
        (service(1, standby), "rows", both),
        (service(1, named), "rows", "run postgres"),
        (service(1, dotted), "rows", "run shop-my.db-1, create shop_my.db_1"),
        (service(1, mount(per_replica)), "rows-2", both),
        (service(1, mount(read_only)), "rows", ""),
        (service(1, mount(share)), "other", "create shop-db-1, create shop_db_1"),
        (service(1, |spec| spec["Mode"] = json!({"ReplicatedJob": {}})), "rows", ""),
    ] {
        assert_eq!(steps(&services, &[], volume), expected, "{services:?}");
    }
    let stopped = [placeholder("shop-db-1", "exited"), placeholder("shop_db_1", "created")];
    assert_eq!(steps(&service(1, |_| {}), &stopped, "rows"), "start shop-db-1");
}

#[test]
fn a_kept_container_is_blocked_until_its_service_is_removed() {
    let kept = [container("shop-db-1", "exited", &of_compose("db"), "default")];
    assert_eq!(
        steps(&service(1, |_| {}), &kept, "rows"),
        "block shop-db-1, rename to shop-db-1-before-shoal, run shop-db-1, create shop_db_1"
    );
    let guarded = [
        placeholder(NOTICE, "created"),
        container("shop-db-1-before-shoal", "exited", &of_compose("db"), BLOCKING_NETWORK),
        placeholder("shop-db-1", "running"),
        placeholder("shop_db_1", "created"),
    ];
    assert_eq!(steps(&service(1, |_| {}), &guarded, "rows"), "");
    let task = json!({label::NODE: "1", label::SWARM_SERVICE_NAME: "shop_db", "com.docker.stack.namespace": "shop"});
    let stopping = [&guarded[..], &[container("task", "running", &task, "n")]].concat();
    assert_eq!(steps(&[], &stopping, "rows"), "defer, defer, defer");
    assert_eq!(steps(&[], &guarded, "shop.returning-to-compose"), "defer, defer, defer");
    assert_eq!(steps(&service(0, |_| {}), &guarded, "rows"), "unblock shop-db-1-before-shoal");
    assert_eq!(
        steps(&[], &guarded, "rows"),
        "remove shop-db-1, remove shop_db_1, rename to shop-db-1, unblock shop-db-1-before-shoal, remove the notice"
    );
}

#[test]
fn the_guard_of_an_earlier_node_stays_until_this_one_guards_the_stack() {
    let left_by = |cluster: u128| {
        let (node, cluster) = (NodeId(2).to_string(), ClusterId(cluster).to_string());
        let labels =
            json!({ANCHOR_LABEL: node, label::CLUSTER: cluster, PLACEHOLDER_LABEL: "shop"});
        [
            container("shop-db-1", "running", &labels, "none"),
            container("shop-db-1-before-shoal", "exited", &of_compose("db"), BLOCKING_NETWORK),
        ]
    };
    assert_eq!(steps(&[], &left_by(1), "rows"), "");
    assert_eq!(steps(&[], &left_by(2), "rows"), "");
    assert_eq!(steps(&service(1, |_| {}), &left_by(1), "rows"), "create shop_db_1");
    assert_eq!(
        steps(&service(1, |_| {}), &left_by(2), "rows"),
        "remove shop-db-1, run shop-db-1, create shop_db_1"
    );
}

#[test]
fn only_a_copy_of_the_service_is_killed_and_not_if_it_was_there_first_and_runs_alone() {
    let services = service(1, |_| {});
    let running = |labels: &Value| container("shop-db-1", "running", labels, "default");
    let task = json!({label::NODE: "1", label::SWARM_SERVICE_NAME: "shop_db"});
    let beside_task = |labels: &Value| {
        steps(&services, &[running(labels), container("task", "running", &task, "n")], "rows")
    };
    assert!(beside_task(&of_compose("db")).starts_with("kill shop-db-1, block shop-db-1"));
    assert_eq!(steps(&services, &[running(&of_compose("db"))], "rows"), "create shop_db_1");
    assert_eq!(plan::intercept(&services, &running(&of_compose("db"))).len(), 2);
    let mut declared = of_compose("db");
    declared["shoal.shares-volumes"] = json!("true");
    let of_checkout = |key: &str| {
        let mut labels = of_compose(key);
        labels["com.docker.compose.project"] = json!("shop-new");
        labels
    };
    for labels in [of_compose("renamed"), of_checkout("db")] {
        assert!(beside_task(&labels).starts_with("kill shop-db-1, block shop-db-1"), "{labels}");
        assert_eq!(plan::intercept(&services, &running(&labels)).len(), 2);
    }
    let with_own_data = service(1, |spec| {
        let mounts = spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut().unwrap();
        mounts.push(json!({"Type": "volume", "Source": "settings", "Target": "/settings"}));
    });
    assert_eq!(plan::intercept(&with_own_data, &running(&of_checkout("db"))), []);
    for labels in [declared, of_checkout("backup"), json!({})] {
        assert_eq!(beside_task(&labels), "create shop_db_1", "{labels}");
        assert_eq!(plan::intercept(&services, &running(&labels)), []);
    }
}

#[test]
fn another_project_may_share_a_host_path_under_the_same_service_name() {
    let services = service(1, |spec| {
        let logs = json!([{"Type": "bind", "Source": "/var/log/db", "Target": "/log"}]);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = logs;
    });
    for (project, steps) in [("shop", 2), ("blog", 0)] {
        let mut labels = of_compose("db");
        labels["com.docker.compose.project"] = json!(project);
        let mounts =
            json!([{"Type": "bind", "Source": "/var/log/db", "Destination": "/log", "RW": true}]);
        let listed = json!({"Id": "1", "Names": ["db"], "State": "running", "Labels": labels, "Mounts": mounts});
        let container = serde_json::from_value(listed).unwrap();
        assert_eq!(plan::intercept(&services, &container).len(), steps, "{project}");
    }
}

#[test]
fn a_container_name_that_another_project_uses_is_not_taken_when_it_becomes_free() {
    let services = service(1, |spec| spec["Labels"]["x-shoal.container-name"] = json!("postgres"));
    let mut yielded = YieldedNames::default();
    yielded.update(&services, &[container("postgres", "running", &json!({}), "wiki")]);
    yielded.update(&services, &[]);
    let steps = plan::reconcile(OWNER, &services, &[], &["rows".to_owned()].into(), &yielded);
    assert!(matches!(&steps[..], [GuardStep::Create(only)] if only.name == NOTICE), "{steps:?}");
}
