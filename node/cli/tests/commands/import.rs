//! Tests of `shoal import swarm` against a fake Swarm manager, including the secret and config references of imported
//! services.

use std::io::Write;

use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use crate::run::Server;

/// Starts a fake manager that serves the list endpoints, one request per connection.
pub(crate) fn manager(server: &Server, status: &'static str, respond: fn(&str) -> Value) -> String {
    let socket = server.dir().join("manager.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let head = String::from_utf8(head).unwrap();
            let path = head.split(' ').nth(1).unwrap().trim_start_matches('/');
            let body = respond(path).to_string();
            let text = format!(
                "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(text.as_bytes()).await.unwrap();
        }
    });
    format!("unix://{}", socket.display())
}

pub(crate) fn swarm(list: &str) -> Value {
    match list {
        "services" => json!([
            { "ID": "1", "Spec": {
                "Name": "web", "Labels": {},
                "TaskTemplate": {
                    "ContainerSpec": {
                        "Image": "busybox:1",
                        "Secrets": [{ "SecretID": "s", "SecretName": "key", "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 292 } }],
                        "Configs": [{ "ConfigID": "c", "ConfigName": "site", "File": { "Name": "/site", "UID": "0", "GID": "0", "Mode": 292 } }],
                    },
                    "Placement": { "Constraints": ["node.id==abc"] },
                },
                "Mode": { "Replicated": { "Replicas": 4 } },
                "EndpointSpec": { "Mode": "vip" },
            }},
            { "ID": "2", "Spec": {
                "Name": "front", "Labels": {},
                "TaskTemplate": { "ContainerSpec": { "Image": "busybox:1" }, "Networks": [{ "Target": "n1" }] },
                "Mode": { "Global": {} },
            }},
        ]),
        "networks" => {
            json!([{ "Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay" }])
        }
        "configs" => {
            json!([{ "ID": "c", "Spec": { "Name": "site", "Labels": { "a": "b" }, "Data": "aGVsbG8=" } }])
        }
        "secrets" => json!([{ "ID": "s", "Spec": { "Name": "key", "Labels": {} } }]),
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_imports_create_the_remaining_objects() {
    let server = Server::start().await;
    let from = manager(&server, "200 OK", swarm);
    let import = async |more: &[&str]| {
        server.run(&[&["import", "swarm", "--from", &from], more].concat()).await
    };

    let dry = import(&["--dry-run"]).await;
    assert_eq!(dry.code, 1, "{dry:?}");
    assert!(dry.out.contains("would be created"), "{dry:?}");
    assert!(dry.err.contains("nothing was changed"), "{dry:?}");
    assert!(server.cluster().commands.is_empty());

    let first = import(&[]).await;
    assert_eq!(first.code, 1, "{first:?}");
    for expected in [
        "secret key is left out: Swarm does not expose secret values",
        "service web is left out: it needs the secret key",
        "service front is left out: it needs the network back, which could not be created",
        "4 of 5 left out. The created objects are kept",
    ] {
        assert!(first.err.contains(expected), "{expected}: {first:?}");
    }
    let count = |kind| server.cluster().core().assets(kind).len();
    assert_eq!([AssetKind::Config, AssetKind::Secret].map(count), [1, 0]);

    let dir = server.dir().join("secrets");
    std::fs::create_dir(&dir).unwrap();
    std::fs::File::create(dir.join("key")).unwrap().write_all(b"sesame").unwrap();
    let dir = dir.to_str().unwrap();
    let second = import(&["--stopped", "--secrets", dir, "web"]).await;
    assert_eq!(second.code, 0, "{second:?}");
    assert!(second.err.contains("service web has no replicas yet; it had 4"), "{second:?}");
    assert!(second.err.contains("node.id==abc names a node of the Swarm"), "{second:?}");
    let web = server.ok(&["service", "inspect", "--format", "json", "web"]).await;
    let web: Value = serde_json::from_str(&web).unwrap();
    let container = &web[0]["Spec"]["TaskTemplate"]["ContainerSpec"];
    let id_here = |list: &str, key: &str| container[list][0][key].as_str().unwrap().to_owned();
    assert_ne!(id_here("Secrets", "SecretID"), "s");
    assert_ne!(id_here("Configs", "ConfigID"), "c");

    // Nodes that run services as plain processes have no networks.
    let rest = import(&["--without-networks", "--format", "json"]).await;
    let list: Value = serde_json::from_str(&rest.out).unwrap();
    let results: Vec<_> =
        list.as_array().unwrap().iter().map(|one| (&one["name"], &one["result"])).collect();
    let expected = [
        ("key", "there already"),
        ("site", "there already"),
        ("front", "created"),
        ("web", "there already"),
    ];
    assert_eq!(
        results,
        expected.map(|(name, result)| (json!(name), json!(result))).each_ref().map(|(n, r)| (n, r))
    );
    assert_eq!(rest.code, 0, "{rest:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn non_manager_and_unreachable_engine_give_different_errors() {
    let server = Server::start().await;
    let respond = |_: &str| json!({ "message": "This node is not a swarm manager. Use ..." });
    let from = manager(&server, "503 Service Unavailable", respond);
    let refused = server.run(&["import", "swarm", "--from", &from]).await;
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.err.contains("is not a manager of a Swarm"), "{refused:?}");
    let absent = server.run(&["import", "swarm", "--from", "unix:///nonexistent/x.sock"]).await;
    assert_eq!(absent.code, 1, "{absent:?}");
    assert!(absent.err.contains("cannot reach the Swarm's manager"), "{absent:?}");
    let args = ["import", "swarm", "--from", &from, "--secrets", "/nonexistent"];
    assert_eq!(server.run(&args).await.code, 1, "the manager is queried first");
}
