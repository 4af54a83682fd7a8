//! Registry pulls: an image that no host has is fetched once, with the service's credentials.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tests::registry::Registry;
use tests::run::{self, TOOL_TIMEOUT};
use tests::{Options, Testbed, holds_for, require, secs, wait_for};

const USER: &str = "reader";
/// At any alignment, encodes to a character that differs between the standard and URL-safe base64 alphabets.
const PASSWORD: &str = "s?>~?>~?>~?>~t";
const PULL_TIMEOUT: std::time::Duration = secs(60);

#[test]
fn images_are_pulled_once_with_service_credentials() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::current(3))?;
    let registry =
        Registry::start(&bed, 0, &["team/app", "team/other", "team/multi"], USER, PASSWORD)?;
    log_in(&bed, &registry)?;
    image_is_fetched_once(&bed, &registry)?;
    missing_credentials_are_reported_until_provided(&bed, &registry)?;
    missing_image_is_reported(&bed, &registry)?;
    password_is_never_exposed(&bed)?;
    a_pulled_image_keeps_no_temporary_tag(&bed)?;
    other_architecture_is_not_used_as_source(&bed, &registry)?;
    registry_error_does_not_downgrade_image(&bed, &registry)?;
    unused_pulls_are_removed(&mut bed, &registry)?;
    bed.done()
}

/// A service runs four versions in turn. A user has pulled the first, and the last two are its previous and current image.
fn unused_pulls_are_removed(bed: &mut Testbed, registry: &Registry) -> Result<()> {
    let mut ids = Vec::<String>::new();
    for version in 3..7 {
        registry.publish(version, &ARCHITECTURES);
        let image = format!("{}/team/app:{version}", registry.address());
        let flags = "--detach --with-registry-auth --stop-signal KILL";
        let line = if ids.is_empty() {
            pull(bed, 1, &[&image])?;
            format!(
                "service create {flags} --name aging --constraint node.hostname==h1 {image} sleep 1000"
            )
        } else {
            format!("service update {flags} --image {image} aging")
        };
        docker(bed, &Vec::from_iter(line.split(' ')))?;
        let id = wait_for("the new version", PULL_TIMEOUT, || {
            let container = bed.running("aging").ids().pop_first().unwrap_or_default();
            let id = bed.host(1).docker(["inspect", "--format", "{{.Image}}", &container])?;
            ensure!(!ids.contains(&id), "{id} still runs");
            Ok(id)
        })?;
        ids.push(id);
    }
    let host = bed.host_mut(1);
    host.stop_shoal()?;
    host.shoal_settings().flags.push("--image-expiry=1s".to_owned());
    host.start_shoal()?;
    let only_the_second_is_gone = || {
        host.docker(["container", "prune", "--force"])?;
        let all = host.docker(["images", "--all", "--quiet", "--no-trunc"])?;
        let present = Vec::from_iter(ids.iter().map(|id| all.contains(id.trim())));
        require(present == [true, false, true, true], format!("{present:?}"))
    };
    wait_for("the unused image to be removed", PULL_TIMEOUT, only_the_second_is_gone)?;
    holds_for("the other images to stay", secs(2), only_the_second_is_gone)
}

const ARCHITECTURES: [&str; 2] =
    if cfg!(target_arch = "aarch64") { ["arm64", "amd64"] } else { ["amd64", "arm64"] };

fn a_pulled_image_keeps_no_temporary_tag(bed: &Testbed) -> Result<()> {
    for host in bed.hosts() {
        let tags = host.docker(["images", "--format", "{{.Repository}}:{{.Tag}}"])?;
        let is_temporary = |tag: &str| tag.starts_with("127.0.0.1") && !tag.ends_with("<none>");
        ensure!(!tags.lines().any(is_temporary), "on {}: {tags}", host.name());
    }
    Ok(())
}

fn pull(bed: &Testbed, host: usize, args: &[&str]) -> Result<()> {
    let config = bed.directory().join("login").display().to_string();
    bed.host(host).docker_with(&[&["--config", &config, "pull"], args].concat()).map(drop)
}

/// Pulls the other architecture's image on h2, to simulate a host of that architecture.
fn other_architecture_is_not_used_as_source(bed: &Testbed, registry: &Registry) -> Result<()> {
    registry.publish(1, &ARCHITECTURES);
    let image = format!("{}/team/multi:1", registry.address());
    pull(bed, 2, &["--platform", &format!("linux/{}", ARCHITECTURES[1]), &image])?;
    let flags = ["--with-registry-auth", "--constraint", "node.hostname==h1"];
    create(bed, "multi", &image, &flags)?;
    bed.wait_running("multi", 3, PULL_TIMEOUT)?;
    let container = bed.running("multi").ids().pop_first().unwrap_or_default();
    let id = bed.host(1).docker(["inspect", "--format", "{{.Image}}", &container])?;
    let found =
        bed.host(1).docker(["image", "inspect", "--format", "{{.Architecture}}", id.trim()])?;
    ensure!(found.trim() == ARCHITECTURES[0], "h1 runs the image for {found}");
    Ok(())
}

/// The service runs version 2. The tag points to version 1 on h2, and in the second round also on h0, which receives
/// the command.
fn registry_error_does_not_downgrade_image(bed: &Testbed, registry: &Registry) -> Result<()> {
    let image = format!("{}/team/multi:1", registry.address());
    let template =
        || docker(bed, &["service", "inspect", "--format", "{{json .Spec.TaskTemplate}}", "multi"]);
    let update =
        ["service", "update", "--detach", "--with-registry-auth", "--image", &image, "multi"];
    for is_outdated_here in [false, true] {
        if is_outdated_here {
            registry.publish(1, &ARCHITECTURES);
            pull(bed, 0, &[&image])?;
        }
        registry.publish(2, &ARCHITECTURES);
        docker(bed, &update)?;
        let before = template()?;
        registry.fail_with(Some(429));
        let output = run::run(&mut docker_command(bed, &update), b"", TOOL_TIMEOUT)?;
        registry.fail_with(None);
        ensure!(template()? == before, "{before} became {}", template()?);
        ensure!(output.stderr.contains("the image was not updated"), "{output:?}");
    }
    Ok(())
}

/// Writes the credentials as `docker login` would. The real command contacts the registry, which is unreachable from
/// here.
fn log_in(bed: &Testbed, registry: &Registry) -> Result<()> {
    let auth = STANDARD.encode(format!("{USER}:{PASSWORD}"));
    let config = json!({ "auths": { registry.address(): { "auth": auth } } });
    let dir = bed.directory().join("login");
    std::fs::create_dir_all(&dir)?;
    Ok(std::fs::write(dir.join("config.json"), config.to_string())?)
}

/// Runs the docker CLI, logged in, against shoal on the first host.
fn docker(bed: &Testbed, args: &[&str]) -> Result<String> {
    run::succeed(&mut docker_command(bed, args), b"", TOOL_TIMEOUT)
}

fn docker_command(bed: &Testbed, args: &[&str]) -> Command {
    let mut command = Command::new("docker");
    command.arg("--config").arg(bed.directory().join("login"));
    command.args(["-H", &bed.host(0).shoal_api().url()]).args(args);
    command
}

fn create(bed: &Testbed, name: &str, image: &str, flags: &[&str]) -> Result<()> {
    let mut args = vec!["service", "create", "--detach", "--name", name, "--replicas", "3"];
    args.extend(["--stop-signal", "KILL"]);
    args.extend(flags);
    args.extend([image, "sleep", "1000000"]);
    docker(bed, &args)?;
    Ok(())
}

fn image_is_fetched_once(bed: &Testbed, registry: &Registry) -> Result<()> {
    let image = format!("{}/team/app:1", registry.address());
    // The CLI resolves the tag to a digest through the local engine, and pins it.
    create(bed, "app", &image, &["--with-registry-auth", "--replicas-max-per-node=1"])?;
    bed.wait_running("app", 3, PULL_TIMEOUT)?;
    ensure!(bed.running("app").imbalance() == 0, "{}", bed.running("app"));
    let fetched = registry.fetched("team/app");
    ensure!(fetched.len() == 1, "fetched by {fetched:?}, not by one host");
    Ok(())
}

fn missing_credentials_are_reported_until_provided(
    bed: &Testbed,
    registry: &Registry,
) -> Result<()> {
    let image = format!("{}/team/other:1", registry.address());
    create(bed, "other", &image, &["--no-resolve-image"])?;
    wait_for("every host to reject the task", PULL_TIMEOUT, || {
        rejected_everywhere(bed, "other", "no basic auth")
    })?;
    ensure!(bed.running("other").total() == 0, "{}", bed.running("other"));
    // New credentials do not change the task template, but rejected tasks are retried automatically.
    docker(
        bed,
        &["service", "update", "--detach", "--no-resolve-image", "--with-registry-auth", "other"],
    )?;
    bed.wait_running("other", 3, PULL_TIMEOUT)?;
    // An update without credentials keeps the existing ones.
    docker(
        bed,
        &["service", "update", "--detach", "--no-resolve-image", "--env-add", "A=1", "other"],
    )?;
    bed.wait_synced()?;
    bed.host(1).docker_by_shoal(["service", "rm", "other"])?;
    bed.wait_running("other", 0, PULL_TIMEOUT)
}

fn missing_image_is_reported(bed: &Testbed, registry: &Registry) -> Result<()> {
    let image = format!("{}/team/none:1", registry.address());
    create(bed, "none", &image, &["--no-resolve-image", "--with-registry-auth"])?;
    wait_for("the reason", PULL_TIMEOUT, || rejected_everywhere(bed, "none", "not found"))?;
    bed.host(2).docker_by_shoal(["service", "rm", "none"])?;
    Ok(())
}

/// Checks that tasks on all three hosts were rejected with a missing image and the given reason.
fn rejected_everywhere(bed: &Testbed, service: &str, expected: &str) -> Result<()> {
    let printed = bed.host(1).shoal_json(["service", "ps", service])?;
    let tasks = printed.as_array().cloned().unwrap_or_else(|| vec![printed.clone()]);
    let texts: Vec<String> = tasks.iter().map(Value::to_string).collect();
    let fits = |task: &&Value| {
        let reason = task["error"].as_str().unwrap_or_default();
        reason.contains("No such image") && reason.contains(expected)
    };
    let nodes: BTreeSet<&str> =
        tasks.iter().filter(fits).filter_map(|task| task["node"].as_str()).collect();
    require(nodes.len() == 3, texts.join("\n"))
}

fn password_is_never_exposed(bed: &Testbed) -> Result<()> {
    let secrets = [PASSWORD.to_owned(), STANDARD.encode(format!("{USER}:{PASSWORD}"))];
    let mut shown = Vec::new();
    for host in bed.hosts() {
        shown.push(host.docker_by_shoal(["service", "inspect", "app"])?);
        shown.push(std::fs::read_to_string(host.log("shoal"))?);
        let ids = host.docker(["ps", "-q"])?;
        for id in ids.split_whitespace() {
            shown.push(host.docker(["inspect", id])?);
        }
    }
    let leaked = shown.iter().any(|text| secrets.iter().any(|secret| text.contains(secret)));
    ensure!(!leaked, "the password appears in the output of shoal or an engine");
    Ok(())
}
