//! The choice of the host that builds, and the permissions for uploads.

use serde_json::{Value, json};

use crate::harness::ALPHA;
use crate::server::Server;
use crate::users::with_teams;
use crate::volumes::add_volume;

const BUILDER: &str = "/shoal/v1/stacks/shop/image-builder";

/// Returns the name of the chosen host, followed by those of the other hosts that have the image's tag.
async fn choose(server: &Server, request: Value) -> Vec<String> {
    let choice = server.post(BUILDER, &request).await.expect(200).json();
    let hosts = [&choice["host"]].into_iter().chain(choice["tagged"].as_array().unwrap());
    hosts.map(|host| host["name"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_build_stays_with_its_cache_and_avoids_the_writer_of_a_volume() {
    let server = Server::start().await;
    let (new, cached) = (json!({"images": ["new"]}), json!({"images": ["built:on-gamma"]}));
    assert_eq!(choose(&server, new.clone()).await, ["alpha"]);
    assert_eq!(choose(&server, cached.clone()).await, ["gamma"]);
    add_volume(&server, "data", ALPHA, None).await;
    assert_eq!(choose(&server, new).await, ["beta"]);
    server.set_availability("gamma", "pause").await;
    assert_eq!(choose(&server, cached).await, ["beta", "gamma"]);
    assert_eq!(choose(&server, json!({"host": "gamma"})).await, ["gamma"]);
    let unknown = server.post(BUILDER, &json!({"host": "delta"})).await;
    unknown.expect_error(400, "cannot build on delta: node delta not found");
}

#[tokio::test]
async fn an_admin_who_builds_locally_learns_which_hosts_have_an_earlier_build() {
    let server = Server::start().await;
    let request = json!({"images": ["built:on-gamma"], "is_local": true});
    let choice = server.post(BUILDER, &request).await.expect(200).json();
    assert_eq!((&choice["host"], &choice["may_tag"]), (&Value::Null, &json!(true)));
    assert_eq!(choice["tagged"][0]["name"], "gamma");
}

#[tokio::test]
async fn a_deployer_builds_on_its_own_machine_and_uploads_only_for_its_namespace() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let own = json!({"images": ["shop-web:latest", "shop/db:1", "registry.example/finance/app:1"]});
    let choice = ann.post(BUILDER, &own).await.expect(200).json();
    assert_eq!((&choice["host"], &choice["may_tag"]), (&Value::Null, &json!(false)));
    ann.post(BUILDER, &json!({"host": "alpha"})).await.expect_error(403, "--build-on local");

    for name in ["finance/app:1", "finance-web:latest", "finance:1"] {
        let refusal = "belongs to namespace finance";
        ann.post(BUILDER, &json!({"images": [name]})).await.expect_error(403, refusal);
        let offer = json!({"name": name, "config": "{}"});
        ann.post("/shoal/v1/stacks/shop/image-uploads", &offer).await.expect_error(403, refusal);
    }
    let layer = format!("image-layers/sha256:{}", "1".repeat(64));
    for route in ["image-builder", "image-uploads", layer.as_str()] {
        let response = ann.post(&format!("/shoal/v1/stacks/finance/{route}"), &json!({})).await;
        response.expect_error(403, "deployer:finance");
    }
}
