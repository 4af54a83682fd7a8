//! An adoption runs what ran under Compose, or is refused while that still serves.

use std::fs;

use anyhow::Result;
use tests::Testbed;

use crate::deploy::run_in_project;

const COMPOSE: &str = r#"
x-common: &common
  image: shoal/busybox:1
  command: httpd -f -p 80 -h /etc
  stop_signal: SIGKILL
  deploy: { update_config: { monitor: 1s } }
services:
  web:
    <<: *common
    image: shop-web
    build: .
    environment: { KEY: "${KEY:-changeme}", SITE: "${SITE:-none}" }
    ports: ["8443:443", "8080:80"]
    secrets: [token]
    extra_hosts: ["db:192.0.2.1"]
  worker: { <<: *common, profiles: [jobs], ports: ["9229:9229"] }
  late: { <<: *common, profiles: [late] }
secrets:
  token: { environment: TOKEN }
"#;
const UP: &str = "-f compose.yaml -f prod.yaml --env-file prod.env --profile jobs up -d";
const SETTINGS: &str = "shoal exec web sh -c 'echo $MODE $KEY $SITE $(cat /version)'";

fn create_project(bed: &Testbed, files: &[(&str, &str)]) -> Result<()> {
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    Ok(files.iter().try_for_each(|(name, text)| fs::write(directory.join(name), text))?)
}

#[test]
fn the_files_profiles_variables_and_build_of_compose_are_kept() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let files = [
        ("compose.yaml", COMPOSE),
        ("compose.override.yaml", "services: {web: {environment: {MODE: debug}}}"),
        ("prod.yaml", "services: {web: {environment: {MODE: live}}}"),
        ("prod.env", "SITE=shop\nTOKEN=example\n"),
        ("Dockerfile", "FROM shoal/busybox:1\nCOPY version /\n"),
        ("version", "v1"),
    ];
    create_project(&bed, &files)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = format!("export DOCKER_HOST={}", bed.host(0).engine().url());
    run(&format!("{engine} KEY=hunter2 TOKEN=hunter2; compose {UP} && echo v2 >version"), 0, "")?;

    run("shoal deploy -y --adopt >../log 2>&1; grep hunter2 ../log", 1, "")?;
    run("cat ../log", 0, "web: variable KEY would get another value")?;
    run("cat ../log", 0, "the secret at /run/secrets/token would get another value")?;
    let with_key =
        |arguments: &str| format!("export KEY=hunter2 TOKEN=hunter2; shoal deploy -y {arguments}");
    run(&with_key("--adopt -f compose.yaml"), 1, "Compose was started with")?;
    run(&with_key("--adopt --timeout 60s"), 0, "+ service shop_worker")?;
    run(SETTINGS, 0, "live hunter2 shop v1")?;

    run("shoal deploy -y", 1, "are not set here: KEY")?;
    run("echo KEY=hunter2 >>prod.env; shoal deploy -y", 1, "are not set here: TOKEN")?;
    run(
        "sed -i s/example/hunter2/ prod.env; export TOKEN=hunter2; shoal deploy -y",
        0,
        "1 to update",
    )?;
    run(SETTINGS, 0, "live hunter2 shop v2")?;

    run(&format!("{engine}; compose --profile late up -d late"), 0, "")?;
    run("shoal deploy -y --adopt --profile late", 1, "docker rm shop-late-1")?;
    run(&format!("{engine}; docker rm -f shop-late-1"), 0, "")?;
    run("shoal deploy -y --profile late", 0, "1 to create, 0 to update")?;

    run("shoal deploy -y -f compose.yaml -f compose.override.yaml --env-file prod.env", 0, "")?;
    run(&format!("shoal deploy -y && {SETTINGS}"), 0, "debug hunter2 shop v2")?;
    bed.done()
}

#[test]
fn a_container_that_fails_its_check_is_not_stopped() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let service = "image: shoal/busybox:1, command: sleep 1d, stop_signal: SIGKILL";
    let file = format!(
        "services:
          late: {{{service}, healthcheck: {{test: [CMD, curl], interval: 20m}}}}
          web: {{{service}, healthcheck: {{test: curl, interval: 1s, retries: 1}}}}"
    );
    let off = "services: {late: &off {healthcheck: {disable: true}}, web: *off}";
    create_project(&bed, &[("compose.yaml", &file), ("off.yaml", off)])?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = format!("export DOCKER_HOST={}", bed.host(0).engine().url());
    run(&format!("{engine}; compose up -d && compose up --wait web"), 1, "unhealthy")?;

    run("shoal deploy -y --adopt --accept-changes >../log 2>&1", 1, "")?;
    run("grep 'shop-web-1: it is unhealthy' ../log", 0, "curl: not found")?;
    run("cat ../log", 0, "shop-late-1: it is not healthy yet")?;
    run(&format!("{engine}; docker exec shop-web-1 true"), 0, "")?;

    let without_checks = "shoal deploy -y --adopt -f compose.yaml -f off.yaml";
    run(without_checks, 1, "web: its health check would change")?;
    run(&format!("{without_checks} --accept-changes"), 0, "removed Compose's containers")?;
    bed.done()
}
