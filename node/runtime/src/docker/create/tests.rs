use std::sync::Arc;

use membership::id::{ClusterId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_model::io::runtime::label;
use shoal_model::slot::{Epoch, Protocol, Slot, TemplateId};
use shoal_model::spec::schema::TaskTemplate;

use super::*;

const OWNER: Owner = Owner { cluster: ClusterId(6), node: NodeId(7) };

fn task(template: Value, ports: Vec<PortStatus>) -> StartTask {
    StartTask {
        task: TaskId(1),
        service: ServiceId(2),
        service_name: "web".into(),
        slot: Slot::Index(1),
        epoch: Epoch(3),
        template: TemplateId(4),
        created: Wall(5),
        name: "web.1.x".into(),
        labels: [("team".to_owned(), "a".to_owned())].into(),
        task_template: Arc::new(TaskTemplate::of(&template)),
        registry_auth: None,
        ports,
        files: Arc::default(),
        networks: Vec::new(),
        local_networks: Vec::new(),
        name_servers: Vec::new(),
        confined_in: None,
        awaits_policies: false,
        awaits_closed_ports: false,
        is_new_version: false,
        priority: 0,
    }
}

fn body(template: Value, ports: Vec<PortStatus>) -> Value {
    let mut body =
        serde_json::to_value(request(OWNER, &task(template, ports), &[]).unwrap()).unwrap();
    let labels = body.as_object_mut().unwrap().remove("Labels").unwrap();
    assert_eq!(labels[label::NODE], NodeId(7).to_string());
    assert_eq!(labels["team"], "a");
    body
}

#[test]
fn the_hosts_processes_require_the_nodes_permission() {
    let mut body = ContainerCreateBody::default();
    let refused = join_host_processes(&mut body, false).unwrap_err();
    assert!(refused.to_string().contains("--allow-privileged"), "{refused}");
    join_host_processes(&mut body, true).unwrap();
    assert_eq!(body.host_config.unwrap().pid_mode.as_deref(), Some("host"));
}

#[test]
fn hardware_requires_the_nodes_permission() {
    let build = |labels: Value| {
        let template = json!({"ContainerSpec": {"Image": "app:1", "Labels": labels}});
        request(OWNER, &task(template, Vec::new()), &[]).unwrap()
    };
    let plain = build(json!({"team": "a"}));
    assert_eq!(check_hardware(&plain, false), Ok(()));
    let devices = ["/dev/kvm", "a.com/b=0", "count=1 capability=gpu", "runtime=runc", "pid=host"];
    let devices = devices.map(|entry| json!({"shoal.devices": entry}));
    for labels in devices.into_iter().chain([json!({"shoal.privileged": "true"})]) {
        let body = build(labels);
        assert_eq!(check_hardware(&body, true), Ok(()));
        let refused = check_hardware(&body, false).unwrap_err();
        assert!(refused.to_string().contains("--allow-privileged"), "{refused}");
    }
    let host = build(json!({"shoal.devices": "/dev/a:/dev/b:r", "shoal.privileged": "true"}));
    let host = host.host_config.unwrap();
    assert_eq!(host.privileged, Some(true));
    let device = &host.devices.unwrap()[0];
    assert_eq!(device.path_in_container.as_deref(), Some("/dev/b"));
    assert_eq!(device.cgroup_permissions.as_deref(), Some("r"));
}

#[test]
fn gpus_cdi_devices_the_runtime_and_the_process_namespace_reach_the_engine() {
    let entries = "count=all capability=gpu,a.com/b=0,runtime=nvidia,pid=host,\
        driver=nvidia id=0 id=3 capability=gpu capability=utility option.a=b";
    let container = json!({"Image": "app:1", "Labels": {"shoal.devices": entries}});
    let host = body(json!({"ContainerSpec": container}), Vec::new())["HostConfig"].take();
    let expected = json!([
        {"Count": -1, "Capabilities": [["gpu"]]},
        {"Driver": "cdi", "DeviceIDs": ["a.com/b=0"]},
        {"Driver": "nvidia", "DeviceIDs": ["0", "3"], "Capabilities": [["gpu", "utility"]], "Options": {"a": "b"}},
    ]);
    assert_eq!(host["DeviceRequests"], expected);
    assert_eq!([&host["Runtime"], &host["PidMode"]], [&json!("nvidia"), &json!("host")]);
}

#[test]
fn all_spec_fields_reach_the_engine() {
    let template = json!({
        "ContainerSpec": {
            "Image": "app:1", "Command": ["/run"], "Args": ["-x"], "Env": ["A=1"], "Dir": "/srv",
            "User": "1000:1000", "Groups": ["audio"], "Hostname": "h", "TTY": true, "OpenStdin": true,
            "ReadOnly": true, "Init": true, "StopSignal": "SIGINT", "StopGracePeriod": 1_500_000_000,
            "Healthcheck": {"Test": ["CMD", "ok"], "Interval": 1, "Timeout": 2, "Retries": 3,
                            "StartPeriod": 4, "StartInterval": 5},
            "Hosts": ["10.0.0.1 a b"],
            "DNSConfig": {"Nameservers": ["1.1.1.1"], "Search": ["x.y"], "Options": ["ndots:1"]},
            "Sysctls": {"net.core.somaxconn": "100"},
            "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["ALL"],
            "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
            "Privileges": {"NoNewPrivileges": true, "Seccomp": {"Mode": "unconfined"}},
            "OomScoreAdj": 500,
            "Mounts": [
                {"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
                 "BindOptions": {"Propagation": "rslave", "CreateMountpoint": true}},
                {"Type": "volume", "Source": "v", "Target": "/v",
                 "VolumeOptions": {"NoCopy": true, "Labels": {"k": "l"}, "Subpath": "s",
                                   "DriverConfig": {"Name": "local", "Options": {"o": "p"}}}},
                {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 9, "Mode": 448, "Options": [["exec"]]}},
                {"Target": "/anonymous"}
            ]
        },
        "Resources": {
            "Limits": {"NanoCPUs": 7, "MemoryBytes": 100, "Pids": 5},
            "Reservations": {"MemoryBytes": 50}, "SwapBytes": 20, "MemorySwappiness": 10
        },
        "Networks": [{"Target": "none"}],
        "LogDriver": {"Name": "local", "Options": {"max-size": "1m"}}
    });
    let mut expected = json!({
        "Hostname": "h", "User": "1000:1000", "Tty": true, "OpenStdin": true, "Env": ["A=1"],
        "Cmd": ["-x"], "Entrypoint": ["/run"], "Image": "app:1", "WorkingDir": "/srv",
        "StopSignal": "SIGINT", "StopTimeout": 2,
        "Healthcheck": {"Test": ["CMD", "ok"], "Interval": 1, "Timeout": 2, "Retries": 3,
                        "StartPeriod": 4, "StartInterval": 5},
        "HostConfig": {
            "NanoCpus": 7, "Memory": 100, "MemorySwap": 120,
            "MemorySwappiness": 10, "PidsLimit": 5, "GroupAdd": ["audio"], "ReadonlyRootfs": true,
            "Init": true, "Sysctls": {"net.core.somaxconn": "100"}, "CapAdd": ["CAP_NET_ADMIN"],
            "CapDrop": ["ALL"], "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
            "OomScoreAdj": 500, "SecurityOpt": ["seccomp=unconfined", "no-new-privileges=true"],
            "NetworkMode": "none", "Dns": ["1.1.1.1"], "DnsSearch": ["x.y"], "DnsOptions": ["ndots:1"],
            "ExtraHosts": ["a:10.0.0.1", "b:10.0.0.1"],
            "LogConfig": {"Type": "local", "Config": {"max-size": "1m"}},
            "RestartPolicy": {"Name": ""}
        }
    });
    let mounts = json!([
        {"Target": "/b", "Source": "/a", "Type": "bind", "ReadOnly": true,
         "BindOptions": {"Propagation": "rslave", "CreateMountpoint": true}},
        {"Target": "/v", "Source": "v", "Type": "volume", "ReadOnly": false,
         "VolumeOptions": {"NoCopy": true, "Labels": {"k": "l"}, "Subpath": "s",
                           "DriverConfig": {"Name": "local", "Options": {"o": "p"}}}},
        {"Target": "/t", "Type": "tmpfs", "ReadOnly": false,
         "TmpfsOptions": {"SizeBytes": 9, "Mode": 448, "Options": [["exec"]]}},
        {"Target": "/anonymous", "Type": "volume", "ReadOnly": false}
    ]);
    expected["HostConfig"]["Mounts"] = mounts;
    assert_eq!(body(template, Vec::new()), expected);
}

#[test]
fn unset_fields_use_the_image_defaults() {
    let body = body(json!({"ContainerSpec": {"Image": "x", "Args": ["serve"]}}), Vec::new());
    assert_eq!(
        body,
        json!({"Image": "x", "Cmd": ["serve"], "Tty": false, "OpenStdin": false,
               "HostConfig": {"ReadonlyRootfs": false, "RestartPolicy": {"Name": ""}}})
    );
}

#[test]
fn host_ports_are_exposed_and_bound() {
    let port = |protocol, target, published| PortStatus { protocol, target, published };
    let ports = vec![
        port(Protocol::Tcp, 80, 8080),
        port(Protocol::Udp, 53, 0),
        port(Protocol::Tcp, 80, 8081),
    ];
    let body = body(json!({"ContainerSpec": {"Image": "x"}}), ports);
    assert_eq!(
        body["HostConfig"]["PortBindings"],
        json!({"80/tcp": [{"HostPort": "8080"}, {"HostPort": "8081"}], "53/udp": [{"HostPort": ""}]})
    );
    assert_eq!(body["ExposedPorts"], json!({"80/tcp": {}, "53/udp": {}}));
}

#[test]
fn unlimited_swap_stays_unlimited() {
    let template = json!({"ContainerSpec": {"Image": "x"},
                          "Resources": {"Limits": {"MemoryBytes": 5}, "SwapBytes": -1}});
    assert_eq!(body(template, Vec::new())["HostConfig"]["MemorySwap"], -1);
}

#[test]
fn a_task_without_image_is_refused() {
    let error = request(OWNER, &task(json!({"ContainerSpec": {}}), Vec::new()), &[]).unwrap_err();
    assert_eq!(error.field, "ContainerSpec.Image");
}

#[test]
fn secrets_and_configs_are_mounted_read_only() {
    let task = task(json!({"ContainerSpec": {"Image": "a"}}), Vec::new());
    let placed = PlacedFile { host: "/run/shoal/x".into(), path: "/run/secrets/key".into() };
    let body = serde_json::to_value(request(OWNER, &task, &[placed]).unwrap()).unwrap();
    assert_eq!(
        body["HostConfig"]["Mounts"],
        json!([{"Target": "/run/secrets/key", "Source": "/run/shoal/x", "Type": "bind", "ReadOnly": true}])
    );
}

#[test]
fn reservations_that_the_engine_rejects_are_omitted() {
    const MIB: i64 = 1024 * 1024;
    for (reserved, limit, expected) in [
        (5 * MIB, 0, None),
        (6 * MIB, 0, Some(6 * MIB)),
        (64 * MIB, 32 * MIB, None),
        (64 * MIB, 64 * MIB, Some(64 * MIB)),
    ] {
        let resources =
            json!({"Reservations": {"MemoryBytes": reserved}, "Limits": {"MemoryBytes": limit}});
        let template = json!({"ContainerSpec": {"Image": "a"}, "Resources": resources});
        let body = body(template, Vec::new());
        assert_eq!(
            body["HostConfig"]["MemoryReservation"].as_i64(),
            expected,
            "{reserved} {limit}"
        );
    }
}

#[test]
fn engine_socket_mounts_are_redirected_to_the_api_socket() {
    let mount = |source: &str| json!({"Type": "bind", "Source": source, "Target": source});
    let sources = ["/var/run/docker.sock", "/run/docker.sock", "/srv/engine.sock", "/var/run"];
    let mounts: Vec<Value> = sources.iter().map(|source| mount(source)).collect();
    let template = json!({"ContainerSpec": {"Image": "panel", "Mounts": mounts}});
    let mut body = request(OWNER, &task(template, Vec::new()), &[]).unwrap();
    redirect_socket(&mut body, Path::new("/srv/engine.sock"), Path::new("/run/shoal/docker.sock"));
    let got: Vec<String> =
        body.host_config.unwrap().mounts.unwrap().into_iter().filter_map(|m| m.source).collect();
    let api = "/run/shoal/docker.sock";
    assert_eq!(got, [api, api, api, "/var/run"]);
}
