//! A value of the wrong type is refused, because Docker's clients could not read it back.

use serde_json::json;

use crate::server::Server;

#[tokio::test]
async fn a_value_of_the_wrong_type_gets_400_with_its_path() {
    let server = Server::start().await;
    let tmpfs = |mode: i64| {
        let mount = json!({"Type": "tmpfs", "Target": "/x", "TmpfsOptions": {"Mode": mode}});
        json!({"TaskTemplate": {"ContainerSpec": {"Image": "x", "Mounts": [mount]}}})
    };
    let network = |field: &str, value| json!({"Driver": "overlay", field: value});
    for (kind, mut spec, path) in [
        ("networks", network("Options", json!({"encrypted": true})), "Options.encrypted"),
        ("networks", network("Labels", json!({"a": 1})), "Labels.a"),
        ("secrets", json!({"Data": "eA==", "Driver": {"Name": 1}}), "Driver.Name"),
        ("configs", json!({"Data": "eA==", "Templating": "golang"}), "Templating"),
        ("volumes", json!({"Labels": {"shoal.shared": "true"}, "Driver": 1}), "Driver"),
        ("services", tmpfs(-1), "TaskTemplate.ContainerSpec.Mounts[0].TmpfsOptions.Mode"),
        ("services", tmpfs(1 << 40), "TaskTemplate.ContainerSpec.Mounts[0].TmpfsOptions.Mode"),
    ] {
        spec["Name"] = json!("odd");
        let refused = server.post(&format!("/{kind}/create"), &spec).await;
        assert_eq!(refused.status, 400, "{spec}");
        assert!(refused.message().contains(&format!("invalid {path}: ")), "{}", refused.message());
    }
    assert_eq!(server.post("/services/create", &tmpfs(0o1777)).await.status, 201);
    // A YAML key without a value becomes `null`, which Docker reads as an empty string.
    let config = json!({"Name": "bare", "Data": "eA==", "Labels": {"a": null}});
    assert_eq!(server.post("/configs/create", &config).await.status, 201);
}
