//! A deploy runs the image that Compose would run on the node's host, although a registry has another one of that name.

use std::fs;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tests::Testbed;
use tests::image::BUSYBOX;
use tests::registry::Registry;

use crate::deploy::run_in_project;

const COMPOSE: &str = r#"
services:
  web:
    image: APP:${TAG:-1}
    pull_policy: ${POLICY:-missing}
    command: sleep 1d
    stop_signal: SIGKILL
"#;

#[test]
fn the_hosts_image_comes_before_the_registrys_unless_a_pull_is_asked_for() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let registry = Registry::start(&bed, 0, &["team/app"], "ci", "secret")?;
    for version in [1, 2] {
        registry.add_version(version);
    }
    let (address, engine) = (registry.address(), bed.host(0).engine().url());
    let app = format!("{address}/team/app");
    fs::create_dir(bed.directory().join("shop"))?;
    fs::write(bed.directory().join("shop/compose.yaml"), COMPOSE.replace("APP", &app))?;
    let login = json!({ "auths": { address: { "auth": STANDARD.encode("ci:secret") } } });
    let run = |script: &str, code, text: &str| {
        let script = format!("export DOCKER_AUTH_CONFIG='{login}'; {script}");
        run_in_project(&bed, bed.host(0), &script, code, text)
    };
    let build = |version: &str| {
        let dockerfile = format!("FROM {BUSYBOX}\\nENV VERSION={version}\\n");
        run(&format!("printf '{dockerfile}' | docker -H {engine} build -t {app}:1 -"), 0, "")
    };
    let deploy = |variables: &str, flags: &str, version: &str| {
        let deploy = format!("{variables} shoal deploy -y --with-registry-auth {flags}");
        run(&format!("{deploy} && shoal exec web env"), 0, &format!("VERSION={version}\n"))
    };

    build("first")?;
    deploy("", "", "first")?;
    deploy("", "--pull", "1")?;
    // The pull has moved the host's tag.
    run("shoal down -y", 0, "")?;
    deploy("", "", "1")?;
    build("second")?;
    deploy("POLICY=never", "", "second")?;
    deploy("POLICY=never", "--pull", "second")?;
    run("POLICY=never shoal diff", 0, "")?;
    deploy("POLICY=always", "", "1")?;
    run("POLICY=never TAG=2 shoal deploy -y --with-registry-auth", 1, "forbids a pull")?;
    deploy("TAG=2", "", "2")?;
    bed.done()
}
