//! Valid sample inputs for each parser. They are many and short, so that a few mutated bytes hit values and not only
//! the surrounding syntax.

use std::net::Ipv4Addr;

use membership::id::{CellId, NetworkId, NodeId, TaskId};
use membership::message::{Envelope, Message, VolumeLeaseRequest};
use membership::record::Record;
use membership::time::Wall;
use membership::wire;
use serde_json::{Value, json};
use shoal_core::view::networks::{
    Block, Blocks, Containers, Endpoint, EndpointPhase, Endpoints, NamedContainer,
};
use shoal_model::slot::{ClaimPart, History, Slot};

pub const TOKEN: &str = "SHOAL-1-0004kt6yh5gguqfu8e93hara9xtyf5l309wcar43f213wip34v-9ut92zcu";

fn bytes(texts: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Vec<Vec<u8>> {
    texts.into_iter().map(Into::into).collect()
}

pub fn messages() -> Vec<Vec<u8>> {
    let messages = [
        Message::Ping { seq: 7 },
        Message::Leaving,
        Message::Hello { want_facts: true },
        Message::Facts(Vec::new()),
        Message::Records { records: Vec::new(), confirm: true },
        Message::Stored(Vec::new()),
        Message::Time { wall: Wall(300), asks: true },
        Message::HostLoad(1500),
        Message::Borrow {
            seq: 1,
            wishes: vec![VolumeLeaseRequest { volume: 2, epoch: 3, has_it: true }],
            back: vec![4],
        },
    ];
    let enclosed = messages.into_iter().map(|message| Envelope { cell: CellId(0), message });
    enclosed.filter_map(|envelope| wire::encode(&envelope).ok()).collect()
}

pub fn facts() -> Vec<Vec<u8>> {
    let address = Ipv4Addr::new(10, 0, 0, 2);
    let named = NamedContainer { address, names: vec!["proxy".to_owned()] };
    let facts = [
        wire::encode(&ClaimPart::default()),
        wire::encode(&History::default()),
        wire::encode(&Blocks { blocks: vec![Block { index: 7, since: Some(Wall(300)) }] }),
        wire::encode(&Containers { containers: vec![named] }),
        wire::encode(&Endpoints {
            endpoints: vec![Endpoint {
                task: TaskId(9),
                slot: Slot::Index(1),
                phase: EndpointPhase::Ready,
                addresses: vec![(NetworkId(3), address)],
            }],
        }),
    ];
    facts.into_iter().flatten().collect()
}

pub fn tokens() -> Vec<Vec<u8>> {
    bytes([TOKEN, &format!("{TOKEN}-manager")])
}

pub fn access() -> Vec<Vec<u8>> {
    let invitation = "SHOAL-INVITATION-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0-P0BBQkNERUZHSElKS0xNTk9QUVJTVFVWV1hZWltcXV5fYKezgw8";
    let record =
        wire::encode(&Record::immutable(CellId(0), NodeId(1), b"{}".to_vec())).unwrap_or_default();
    let header = format!("shoal state 1\n{TOKEN}\n");
    let state = [header.as_bytes(), &[0, 0, 0, record.len() as u8], &record].concat();
    let texts = [
        invitation,
        "admin",
        "deployer:shop-eu",
        "domain=*.a.example.",
        "ports=80-90",
        "cap=cap_kill",
        "bind=/a:ro",
    ];
    bytes(texts).into_iter().chain([state]).collect()
}

pub fn templates() -> Vec<Vec<u8>> {
    let texts = [
        "{{.Service.Name}}-{{.Task.Slot}}",
        "{{range $k, $v := .Service.Labels}}{{join `=` $k $v}}{{break}}{{end}}",
        "{{block `a` .Task}}{{with $x := .ID}}{{slice $x 0 1}}{{end}}{{end}}",
        "{{printf \"%-4.2s%03d\\x41\" `abc` -1 | urlquery}}",
        "{{ if eq .Node.Hostname \"h1\" }}a{{ else }}{{ env \"X\" | printf \"%q\" }}{{ end }}",
        "{{- secret \"a\" -}}{{/* no */}}{{index .Service.Labels \"a\"}}",
    ];
    bytes(texts)
}

pub fn rules() -> Vec<Vec<u8>> {
    let texts = [
        "Host(`a.example`) && PathPrefix(`/api`)",
        "(HostRegexp(`^.+\\.example$`) || Header(`X-A`, `b`)) && !ClientIP(`10.0.0.0/8`)",
        "Method(`GET`, `POST`) && Query(`a`, `b`) && PathRegexp(`^/[a-z]+/\\d{2,}`)",
    ];
    bytes(texts)
}

pub fn specs() -> Vec<Vec<u8>> {
    let labels = |labels: Value| json!({ "Labels": labels });
    let middleware = |key: &str, value: &str| {
        labels(
            json!({ "traefik.enable": "true", format!("traefik.http.middlewares.m.{key}"): value }),
        )
    };
    let task =
        |key: &str, value: Value| json!({ "TaskTemplate": { "ContainerSpec": {}, key: value } });
    let copied = json!({ "Type": "volume", "Source": "d", "VolumeOptions": { "Labels": { "shoal.copies": "1" } } });
    let gpu = json!({ "DiscreteResourceSpec": { "Kind": "gpu", "Value": 1 } });
    let port = json!({ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080 });
    let parts = [
        labels(json!({ "traefik.enable": "true", "traefik.http.routers.a.rule": "Host(`a`)" })),
        labels(json!({ "shoal.partition": "fenced" })),
        labels(
            json!({ "shoal.scale": "2..9", "shoal.scale.calm": "5m", "shoal.scale.target": "60" }),
        ),
        middleware("ratelimit.period", "1m"),
        middleware("ratelimit.average", "20"),
        middleware("ipallowlist.sourcerange", "10.0.0.0/8"),
        middleware("basicauth.users", "a:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/"),
        middleware("headers.stsseconds", "60"),
        middleware("chain.middlewares", "m,n"),
        task("ContainerSpec", json!({ "Image": "nginx:1@sha256:00", "StopGracePeriod": 5 })),
        task("ContainerSpec", json!({ "Mounts": [copied] })),
        task("Placement", json!({ "Constraints": ["node.labels.a==b"], "MaxReplicas": 2 })),
        task("Resources", json!({ "Reservations": { "NanoCPUs": 500_000_000, "MemoryBytes": 9 } })),
        task("Resources", json!({ "Reservations": { "GenericResources": [gpu] } })),
        task("RestartPolicy", json!({ "Condition": "on-failure", "Delay": 5_000_000_000_i64 })),
        json!({ "Mode": { "Replicated": { "Replicas": 3 } } }),
        json!({ "Mode": { "ReplicatedJob": { "MaxConcurrent": 3 } } }),
        json!({ "UpdateConfig": { "Parallelism": 1, "MaxFailureRatio": 0.5, "Order": "start-first" } }),
        json!({ "EndpointSpec": { "Ports": [port] } }),
    ];
    bytes(parts.map(|mut spec| {
        spec["Name"] = json!("a");
        if spec["TaskTemplate"].is_null() {
            spec["TaskTemplate"] = json!({ "ContainerSpec": {} });
        }
        spec.to_string()
    }))
}

pub fn requests() -> Vec<Vec<u8>> {
    let file = |name: &str| json!([{ "File": { "Name": name, "UID": "a", "Mode": 292 } }]);
    let containers = [
        json!({ "Env": ["A=1", ""], "Hosts": [" db"], "Isolation": "x", "StopGracePeriod": -1 }),
        json!({ "DNSConfig": { "Nameservers": ["::1", "a"] }, "Ulimits": [{ "Name": "a" }] }),
        json!({ "Healthcheck": { "Test": ["CMD-SHELL", "a", "b"], "Retries": 1 } }),
        json!({ "Secrets": file("../../a"), "Configs": file("a"), "Mounts": [{ "Target": "/a" }] }),
        json!({ "Mounts": [{ "Type": "tmpfs", "Target": "/a", "TmpfsOptions": { "Options": [["a"]] } }] }),
    ];
    let counted = json!([{ "DiscreteResourceSpec": { "Kind": "a", "Value": -1 } }]);
    let others = [
        json!({ "Networks": [{ "Target": "a" }, { "Target": "a", "Aliases": ["b"] }] }),
        json!({ "TaskTemplate": { "Networks": [{ "Target": "host" }, { "Target": "a" }] } }),
        json!({ "TaskTemplate": { "Resources": { "Reservations": { "GenericResources": counted } } } }),
        json!({ "EndpointSpec": { "Ports": [{ "TargetPort": 80, "Protocol": "UDP" }, {}] } }),
        json!({ "RollbackConfig": { "Delay": -1, "MaxFailureRatio": 2 }, "Mode": { "Global": {} } }),
    ];
    let containers =
        containers.map(|container| json!({ "TaskTemplate": { "ContainerSpec": container } }));
    bytes(containers.into_iter().chain(others).map(|mut spec| {
        spec["Name"] = json!("a");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("a");
        spec.to_string()
    }))
}

pub fn settings() -> Vec<Vec<u8>> {
    bytes([
        "name='a'\nzone='b'",
        "listen='[::]:7946'",
        "join=['h1:1', \"h2:2\"]",
        "reserve_cpu=0.5",
        "reserve_memory='1G'",
        "rebalance=false\nprofile='wan'",
        "api='unix:///a'\ndata_dir='/b'",
        "image_rate=20\nhttp_idle=60",
        "log='info,gossip=debug'",
        "http=':80'\nacme='https://a/b'\nacme_agree=true",
        "hosts='3..9'\nhosts_hook='/a'\nhosts_scale_down_delay='5m'",
        "api_tls=':2376'\napi_name='a.example,::1'\napi_read='unix:///b'\noffer_api='read'",
        "[labels]\ndisk='ssd'",
    ])
}

pub fn headers() -> Vec<Vec<u8>> {
    vec![(0..36).collect(), [&[2; 18][..], &[0; 18]].concat()]
}

pub fn words() -> Vec<Vec<u8>> {
    let content = format!("sha256:{}", "0a".repeat(32));
    let texts = ["node.labels.disk != ssd", "engine.labels.zone", "10.3.0.0/16", &content];
    let node = NodeId(7).to_string();
    texts.into_iter().chain([node.as_str()]).map(|text| text.as_bytes().to_vec()).collect()
}

pub fn texts() -> Vec<Vec<u8>> {
    let text = "name = 'höst'\r\nzone = 'a'\r\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    vec![text.as_bytes().to_vec(), [&b"\xff\xfe"[..], &wide].concat()]
}

pub fn deployment() -> Value {
    let container = json!({
        "name": "a", "image": "a:1", "env": [{ "name": "A", "value": "$(B)" }], "ports": [{ "name": "http", "containerPort": 80 }],
        "resources": { "limits": { "cpu": "0.5", "memory": "1Gi" } }, "readinessProbe": { "httpGet": { "port": "http" } },
        "volumeMounts": [{ "name": "v", "mountPath": "/v", "subPath": "a/b" }],
    });
    let pod = json!({ "containers": [container], "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }] });
    let template = json!({ "metadata": { "labels": { "a": "b" } }, "spec": pod });
    let spec =
        json!({ "replicas": 2, "selector": { "matchLabels": { "a": "b" } }, "template": template });
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "spec": spec })
}

pub fn objects() -> Vec<Vec<u8>> {
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, bytes.len() as u8], bytes].concat();
    let protobuf = |kind: &str, object: &[u8]| {
        [
            &b"pk8s\0"[..],
            &field(1, &[field(1, b"v1"), field(2, kind.as_bytes())].concat()),
            &field(2, object),
        ]
        .concat()
    };
    let entry = |key: &[u8], value: &[u8]| [field(1, key), field(2, value)].concat();
    let limits = field(1, &entry(b"cpu", &field(1, b"1")));
    let container = [field(1, b"a"), field(2, b"a:1"), field(8, &limits)].concat();
    let port =
        [&[3 << 3, 80][..], &field(4, &[&[1 << 3, 1][..], &field(3, b"http")].concat())].concat();
    let pod = |patch: Value| json!({ "spec": { "template": { "spec": patch } } });
    let path = json!({ "path": "/a", "pathType": "Prefix", "backend": { "service": { "name": "a", "port": { "number": 80 } } } });
    let texts = [
        format!("c{}", deployment()),
        format!("a{}", deployment()),
        format!(
            "c{}",
            json!({ "kind": "Ingress", "spec": { "rules": [{ "host": "*.a.b", "http": { "paths": [path] } }] } })
        ),
        format!(
            "m{}",
            json!({ "spec": { "replicas": null, "strategy": { "rollingUpdate": { "maxSurge": "50%" } } } })
        ),
        format!(
            "s{}",
            json!({ "spec": { "strategy": { "$retainKeys": ["type"], "type": "Recreate" } } })
        ),
        format!(
            "s{}",
            pod(
                json!({ "$setElementOrder/containers": [{ "name": "b" }, { "name": "a" }], "containers": [{ "name": "b", "image": "b" }] })
            )
        ),
        format!(
            "s{}",
            pod(
                json!({ "containers": [{ "name": "a", "env": [{ "name": "A", "$patch": "delete" }] }] })
            )
        ),
        format!(
            "j{}",
            json!([{ "op": "copy", "from": "/spec/selector/matchLabels", "path": "/metadata/labels" }, { "op": "remove", "path": "/spec/replicas" }])
        ),
    ];
    let encoded = [
        protobuf("Secret", &field(2, &entry(b"k", b"\xff"))),
        protobuf("Pod", &field(2, &field(2, &container))),
        protobuf("Service", &field(2, &field(1, &port))),
    ];
    [bytes(texts), encoded.into()].concat()
}
