//! The secrets and configs endpoints, as Docker's clients use them.

use serde_json::json;
use shoal_api::backend::Backend;
use shoal_model::io::command::Command;
use shoal_model::spec::files::AssetKind;

use crate::server::{Server, encoded};

#[tokio::test]
async fn config_life_cycle_returns_its_data() {
    let server = Server::start().await;
    let created = server
        .post(
            "/configs/create",
            &json!({"Name": "site", "Labels": {"a": "1"}, "Data": "aGVsbG8=", "New": 7}),
        )
        .await;
    assert_eq!(created.status, 201);
    let id = created.json()["ID"].as_str().unwrap().to_owned();
    let first = server.cluster().core().assets(AssetKind::Config)[0].version;
    for reference in [id.as_str(), "site", &id[..9]] {
        let shown = server.get(&format!("/configs/{reference}")).await.json();
        assert_eq!(shown["Spec"]["Data"], "aGVsbG8=");
        assert_eq!((&shown["Spec"]["New"], &shown["Version"]["Index"]), (&json!(7), &json!(first)));
    }
    let again = server.post("/configs/create", &json!({"Name": "site", "Data": "eA=="})).await;
    assert_eq!((again.status, again.message().as_str()), (409, "config site already exists"));
    for (filter, found) in [
        (r#"{"name":{"si":true}}"#, 1),
        (r#"{"names":["si"]}"#, 0),
        (r#"{"names":["site"],"label":["a=1"]}"#, 1),
        (r#"{"label":["b"]}"#, 0),
    ] {
        let list = server.get(&format!("/configs?filters={}", encoded(filter))).await.json();
        assert_eq!(list.as_array().unwrap().len(), found, "{filter}");
    }
    assert_eq!(server.get("/secrets").await.json(), json!([]), "configs are not listed as secrets");

    // Like `stack deploy`: the same data with different labels.
    let spec = json!({"Name": "site", "Labels": {"a": "2"}, "Data": "aGVsbG8=", "New": 7});
    assert_eq!(
        server.post(&format!("/configs/{id}/update?version={first}"), &spec).await.status,
        200
    );
    let stale = server.post(&format!("/configs/{id}/update?version={first}"), &spec).await;
    assert!(stale.message().ends_with("update out of sequence"));
    let second = server.version("/configs/site").await;
    let other = json!({"Name": "site", "Data": "aGVsbG8h", "New": 7});
    let refused = server.post(&format!("/configs/{id}/update?version={second}"), &other).await;
    assert_eq!(
        (refused.status, refused.message().as_str()),
        (400, "only updates to Labels are allowed")
    );

    // Replace the data in place through shoal's own endpoint.
    let path = format!("/shoal/v1/configs/{id}/data?signal=HUP");
    assert_eq!(server.post(&path, &json!({"Data": "bmV3"})).await.status, 200);
    assert_eq!(server.get("/configs/site").await.json()["Spec"]["Data"], "bmV3");
    assert!(matches!(
        server.cluster().commands.last(),
        Some(Command::ReplaceConfig { signal: Some(signal), version, .. }) if signal == "HUP" && *version == second
    ));
    assert_eq!(server.delete(&format!("/configs/{id}")).await.status, 204);
    assert_eq!(server.get("/configs/site").await.message(), "config site not found");
}

#[tokio::test]
async fn secret_is_encrypted_by_the_api_and_never_returned() {
    let server = Server::start().await;
    let body = json!({"Name": "key", "Data": "aHVudGVyMg=="});
    assert_eq!(server.post("/secrets/create", &body).await.status, 201);
    for path in ["/secrets", "/secrets/key", "/secrets?filters=%7B%22names%22%3A%5B%22key%22%5D%7D"]
    {
        let response = server.get(path).await;
        let text = String::from_utf8(response.body).unwrap();
        assert!(text.contains("\"Name\":\"key\""), "{text}");
        assert!(!text.contains("Data") && !text.contains("aHVudGVyMg"), "{text}");
    }
    {
        let commands = server.cluster().commands.clone();
        let Some(Command::CreateAsset { spec, content, .. }) = commands.last() else {
            panic!("expected a create command")
        };
        assert_eq!(*spec, json!({"Name": "key"}));
        let encrypted = content.bytes();
        assert!(
            !encrypted.windows(7).any(|bytes| bytes == b"hunter2"),
            "the secret left the API unencrypted"
        );
        let decrypted = server.node.handles().vault.decrypt("key", content).unwrap();
        assert_eq!(decrypted.as_slice(), b"hunter2");
        assert!(!format!("{commands:?}").contains("hunter2"));
    }
    let same = json!({"Name": "key", "Labels": {"x": "y"}, "Data": "aHVudGVyMg=="});
    assert_eq!(server.update("/secrets/key", |spec| *spec = same).await.status, 200);
    let other = json!({"Name": "key", "Data": "b3RoZXI="});
    assert_eq!(server.update("/secrets/key", |spec| *spec = other).await.status, 400);
    let in_place = server.post("/shoal/v1/configs/key/data", &json!({"Data": "eA=="})).await;
    assert_eq!(in_place.status, 404, "secrets are not replaced in place");
}

#[tokio::test]
async fn invalid_assets_get_dockers_error_messages() {
    let server = Server::start().await;
    let big = "A".repeat((1000 * 1024_usize).div_ceil(3) * 4);
    for (path, body, status, expected) in [
        ("/secrets/create", json!({"Name": "a"}), 400, "larger than 0 and less than 512000 bytes"),
        ("/secrets/create", json!({"Name": "a", "Data": ""}), 400, "larger than 0"),
        ("/configs/create", json!({"Name": "a", "Data": big}), 400, "less than 1024000 bytes"),
        ("/configs/create", json!({"Name": "a", "Data": "*"}), 400, "not base64"),
        ("/configs/create", json!({"Name": "a", "Data": "eA==", "Labels": 1}), 400, "Labels"),
        (
            "/secrets/create",
            json!({"Name": "a", "Driver": {"Name": "../vault"}}),
            400,
            "invalid secret driver '../vault'",
        ),
        (
            "/configs/create",
            json!({"Name": "a", "Data": "eA==", "Templating": {"Name": "jinja"}}),
            400,
            "template driver 'jinja'",
        ),
        (
            "/configs/create",
            json!({"Name": "a", "Data": "e3sgZW52", "Templating": {"Name": "golang"}}),
            400,
            "not a valid template",
        ),
        ("/configs/create", json!([]), 400, "JSON object"),
    ] {
        let response = server.post(path, &body).await;
        assert_eq!(response.status, status, "{expected}");
        assert!(response.message().contains(expected), "{expected}: {}", response.message());
    }
    let version = server.post("/configs/none/update?version=x", &json!({})).await;
    assert!(version.message().contains("invalid config version 'x'"));
}
