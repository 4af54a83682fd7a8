//! The builds of `shoal deploy`, with the real Compose and the containerd image store.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::{Options, Testbed, secs};

use crate::tutorial::shell_setup;

const COMPOSE: &str = r#"
services:
  base:
    image: base
    build: { context: base, args: { WORD: "${WORD}" }, tags: ["base:extra"] }
    deploy: { replicas: 0 }
  web:
    image: app
    build: web
    command: sleep 1d
    stop_signal: SIGKILL
    healthcheck: { test: "true", interval: 1s }
"#;

/// Stands in for the docker CLI. It deploys another stack as soon as the first command has built both images.
const OVERLAPPING_DOCKER: &str = r#"#!/bin/sh
PATH=${PATH#*:}
shift
if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi || exit
case "$*" in *" build -- web") WORD=staging "$SHOAL" deploy -y -p staging ;; esac
"#;

fn with_project() -> Result<Testbed> {
    let bed = Testbed::cluster_with(Options::current(1))?;
    let project = bed.directory().join("shop");
    for (directory, file, text) in [
        ("", "compose.yaml", COMPOSE),
        ("base", "Dockerfile", "FROM shoal/busybox:1\nARG WORD\nENV WORD=$WORD\n"),
        ("web", "Dockerfile", "FROM base\nCOPY Dockerfile /\n"),
    ] {
        fs::create_dir_all(project.join(directory))?;
        fs::write(project.join(directory).join(file), text)?;
    }
    Ok(bed)
}

fn run_in_project(bed: &Testbed, script: &str) -> Result<()> {
    let line = format!("{}; cd shop; {script}", shell_setup(bed, bed.host(0))?);
    let output = bed.host(0).run(&["sh", "-c", &line], secs(180))?;
    ensure!(output.status.success(), "{script}:\n{}{}", output.stdout, output.error_text());
    Ok(())
}

/// Returns an `export` command after which Compose builds with BuildKit.
fn enable_buildkit(bed: &Testbed) -> Result<String> {
    let config = bed.directory().join("docker-config");
    fs::create_dir(&config)?;
    let plugins = json!({ "cliPluginsExtraDirs": [tests::buildx_directory()?] });
    fs::write(config.join("config.json"), plugins.to_string())?;
    Ok(format!("export DOCKER_BUILDKIT=1 DOCKER_CONFIG='{}'", config.display()))
}

/// Returns a field of a container or an image.
fn inspect(bed: &Testbed, name: &str, field: &str) -> Result<String> {
    let format = format!("{{{{{field}}}}}");
    Ok(bed.host(0).docker(["inspect", "--format", &format, name])?.trim().to_owned())
}

fn container_of(bed: &Testbed, service: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    Ok(bed.host(0).docker(["ps", "--quiet", "--filter", &filter])?.trim().to_owned())
}

fn assert_word(bed: &Testbed, name: &str, word: &str) -> Result<()> {
    let variables = inspect(bed, name, ".Config.Env")?;
    ensure!(variables.contains(&format!("WORD={word}")), "{name} has {variables}");
    Ok(())
}

#[test]
fn overlapping_deploys_each_get_their_own_build() -> Result<()> {
    let bed = with_project()?;
    let bin = bed.directory().join("overlap");
    fs::create_dir(&bin)?;
    fs::write(bin.join("docker"), OVERLAPPING_DOCKER)?;
    fs::set_permissions(bin.join("docker"), fs::Permissions::from_mode(0o755))?;
    let (bin, shoal) = (bin.display(), &bed.host(0).shoal_up_argv()?[0]);
    let setup = format!("export DOCKER_BUILDKIT=0 WORD=prod SHOAL='{shoal}' PATH='{bin}':$PATH");
    run_in_project(&bed, &format!("{setup}; shoal deploy -y -p prod"))?;
    for stack in ["prod", "staging"] {
        assert_word(&bed, &container_of(&bed, &format!("{stack}_web"))?, stack)?;
    }
    assert_word(&bed, "base:extra", "prod")?;
    bed.done()
}

#[test]
fn a_refused_deploy_with_buildkit_leaves_the_running_image_and_its_tag() -> Result<()> {
    let bed = with_project()?;
    let setup = enable_buildkit(&bed)?;
    let run =
        |word: &str, script: &str| run_in_project(&bed, &format!("{setup} WORD={word}; {script}"));
    run("first", "shoal deploy -y")?;
    let container = container_of(&bed, "shop_web")?;
    let image = inspect(&bed, &container, ".Image")?;

    run("second", "shoal deploy </dev/null 2>&1 | grep -e --yes")?;
    assert_word(&bed, &image, "first")?;
    assert_word(&bed, "app:latest", "first")?;
    run("first", "shoal deploy -y")?;
    ensure!(container_of(&bed, "shop_web")? == container, "an unchanged service was restarted");

    run("second", "shoal deploy -y")?;
    assert_word(&bed, "app:latest", "second")?;
    // A rollback needs the first build.
    assert_word(&bed, &image, "first")?;
    let left = bed.host(0).docker(["images", "--quiet", "shoal.invalid/build"])?;
    ensure!(left.is_empty(), "temporary tags were left on {left}");
    bed.done()
}

const WITH_DATABASE: &str = r#"
name: shop
services:
  web: { build: ., command: sleep 1d, stop_signal: SIGKILL }
  db: { image: "shoal/busybox:1", command: sleep 1d, stop_signal: SIGKILL, volumes: ["data:/data"] }
volumes:
  data:
"#;

#[test]
#[expect(clippy::print_stdout, reason = "the test reports its progress")]
fn a_build_leaves_the_writer_of_a_volume_and_then_stays_with_its_cache() -> Result<()> {
    let bed = Testbed::cluster_with(Options::current(3))?;
    let project = bed.directory().join("shop");
    fs::create_dir(&project)?;
    fs::write(project.join("compose.yaml"), WITH_DATABASE)?;
    fs::write(project.join("Dockerfile"), "FROM shoal/busybox:1\nCOPY page /\n")?;
    let buildkit = enable_buildkit(&bed)?;
    let expect = |host: usize, script: &str, text: &str| -> Result<()> {
        println!("h{host}$ {script}");
        let setup = shell_setup(&bed, bed.host(host))?;
        let line = format!("exec 2>&1; {setup}; {buildkit}; cd shop; {script}");
        let output = bed.host(host).run(&["sh", "-c", &line], secs(180))?;
        let is_expected = output.status.success() && output.stdout.contains(text);
        ensure!(is_expected, "expected {text:?}, but got {}:\n{}", output.status, output.stdout);
        bed.wait_synced()
    };
    let list_tagged = |name: &str| -> Result<Vec<usize>> {
        let mut hosts = Vec::new();
        for host in bed.hosts() {
            if !host.docker(["images", "--quiet", name])?.trim().is_empty() {
                hosts.push(host.index());
            }
        }
        Ok(hosts)
    };

    expect(0, "shoal deploy -y db", "1 to create")?;
    let writer = bed.wait_host_of("shop_db", secs(60))?;
    expect(writer, &format!("echo v1 >page; shoal deploy -y --build-on h{writer}"), "1 to create")?;
    let tagged = list_tagged("shop-web")?;
    ensure!(tagged == [writer], "the build on h{writer} has left its tag on {tagged:?}");

    expect(writer, "echo v2 >page; shoal deploy -y", "building on h")?;
    let tagged = list_tagged("shop-web")?;
    ensure!(
        tagged.len() == 1 && tagged != [writer],
        "h{writer} writes the volume, and the tag is on {tagged:?}"
    );
    expect(writer, "shoal exec web cat /page", "v2")?;
    expect(writer, "shoal diff --no-build", "up to date")?;

    let (builder, third) = (tagged[0], 3 - writer - tagged[0]);
    expect(third, "shoal diff", &format!("building on h{builder}"))?;

    expect(writer, &format!("echo v3 >page; shoal deploy -y --build-on h{writer}"), "1 to update")?;
    let tagged = list_tagged("shop-web")?;
    ensure!(tagged == [writer], "the build has returned to h{writer}, but {tagged:?} have its tag");
    let left = list_tagged("shoal.invalid/build")?;
    ensure!(left.is_empty(), "temporary tags were left on {left:?}");
    bed.done()
}

const WITH_ONE_IMAGE: &str = r#"
x-app: &app { build: ., command: sleep 1d, stop_signal: SIGKILL }
services:
  web: *app
  worker: { <<: *app, image: app }
  beat: { <<: *app, image: app }
"#;

#[test]
fn one_image_is_built_once_on_the_base_that_another_host_has() -> Result<()> {
    let bed = Testbed::cluster_with(Options::current(2))?;
    let project = bed.directory().join("shop");
    fs::create_dir(&project)?;
    fs::write(project.join("compose.yaml"), WITH_ONE_IMAGE)?;
    let dockerfile = "ARG BASE=localhost:1/base\nFROM $BASE\nVOLUME /state\n";
    fs::write(project.join("Dockerfile"), dockerfile)?;
    let buildkit = enable_buildkit(&bed)?;
    for word in ["first", "second"] {
        let base = format!("FROM shoal/busybox:1\\nENV WORD={word}\\n");
        let script = format!(
            "{buildkit}; printf '{base}' | docker build -t localhost:1/base - &&
            shoal deploy -y --build-on h1 >log 2>&1 && shoal exec beat env | grep WORD={word} &&
            [ \"$(grep -c 'naming to.* done' log)\" = 1 ] || {{ cat log; false; }}"
        );
        run_in_project(&bed, &script)?;
    }
    let on_builder = bed.host(1).docker(["images", "--quiet", "localhost:1/base"])?;
    ensure!(on_builder.trim().is_empty(), "the base's name would hide its later versions on h1");
    bed.done()
}
