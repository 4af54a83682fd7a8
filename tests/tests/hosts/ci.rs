//! Runs the steps of the manual's GitHub Actions workflow on a machine that has its own engine and only a deployer's token.

#![expect(clippy::print_stdout, reason = "the test reports its progress")]

use std::fs;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::{Options, Testbed, require, run, secs, wait_for};

const WORKFLOW: &str = include_str!("../../../docs/examples/github/deploy.yml");
const INSTALL_SCRIPT: &str = include_str!("../../../node/cli/packaging/install.sh");
/// The first server has the containerd image store, and receives the uploads. The second has the classic store.
const SERVERS: [usize; 2] = [0, 1];
const RUNNER: usize = 2;
const RELEASE_ADDRESS: &str = "127.0.0.1:8099";
/// The size of the layer that does not change.
const NOISE_BYTES: u64 = 4 << 20;

const COMPOSE: &str = r#"
name: shop
services:
  web:
    image: ${IMAGE:-shop-web}
    build: .
    command: sleep 1d
    stop_signal: SIGKILL
    deploy: { replicas: 2, placement: { max_replicas_per_node: 1 } }
"#;

/// Writes a release with the client `$1`, the project, and the runner's files into the directory `$0`.
const SET_UP: &str = r#"
    cd "$0"
    mkdir archive runner
    touch runner/env runner/path
    strip -o archive/shoal "$1"
    architecture="$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')"
    tar -I 'gzip -1' -cf "release/shoal-0-linux-$architecture.tar.gz" archive
    (cd release && sha256sum shoal-* >SHA256SUMS)
    head -c "$2" /dev/urandom >shop/noise
    printf 'FROM shoal/busybox:1\nCOPY noise /\nCOPY page /\n' >shop/Dockerfile"#;

/// Returns the shell commands of a step of the workflow, in which `run` is the last key.
fn script_of(step: &str) -> Result<&'static str> {
    let heading = format!("name: {step}\n");
    let found = WORKFLOW.split("\n      - ").find(|text| text.starts_with(&heading));
    let (_, script) = found
        .and_then(|text| text.split_once(" run: "))
        .with_context(|| format!("the workflow has no step '{step}' with commands"))?;
    Ok(script.trim_start_matches('|'))
}

struct Runner {
    bed: Testbed,
    /// Shell commands that provide what GitHub gives to a step.
    environment: String,
}

impl Runner {
    fn set_up() -> Result<Self> {
        let flags = vec!["--api-tls".into(), ":2376".into()];
        let options = Options { current_hosts: 1, flags, ..Options::hosts(RUNNER + 1) };
        let mut bed = Testbed::with(options)?;
        bed.shoal_up(SERVERS.len())?;
        let (admin, runner, dir) = (bed.host(0), bed.host(RUNNER), bed.directory());
        for team in ["shop", "bank"] {
            admin.shoal(["namespace", "add", team])?;
        }
        admin.shoal(["user", "add", "ci", "--no-invite", "--grant", "deployer:shop"])?;
        let (token, ca) = (admin.shoal(["user", "token", "ci"])?, admin.shoal(["trust", "ca"])?);

        for (directory, file, text) in
            [("release", "install.sh", INSTALL_SCRIPT), ("shop", "compose.yaml", COMPOSE)]
        {
            fs::create_dir(dir.join(directory))?;
            fs::write(dir.join(directory).join(file), text)?;
        }
        let client = std::env::var("SHOAL_CLIENT_BIN")
            .context("SHOAL_CLIENT_BIN must name the client-only build; tests/run sets it")?;
        let dir = dir.display().to_string();
        run::tool(["sh", "-ec", SET_UP, &dir, &client, &NOISE_BYTES.to_string()])?;
        let release = format!("{dir}/release");
        let server = ["busybox", "httpd", "-f", "-p", RELEASE_ADDRESS, "-h", &release];
        runner.spawn("release", &server.map(str::to_owned), &[])?;
        wait_for("the server of the release", secs(30), || {
            runner.tool(&["curl", "-fsS", &format!("http://{RELEASE_ADDRESS}/SHA256SUMS")])
        })?;

        let environment = format!(
            r#"cd '{dir}/shop'; set -a
            RUNNER_TEMP='{dir}/runner'; GITHUB_ENV=$RUNNER_TEMP/env; GITHUB_PATH=$RUNNER_TEMP/path; XDG_CONFIG_HOME=$RUNNER_TEMP
            SHOAL_HOST=tcp://{}:2376; SHOAL_API_TOKEN='{}'; SHOAL_CA='{}'; SHOAL_RELEASE=http://{RELEASE_ADDRESS}
            DOCKER_HOST='{}'; DOCKER_BUILDKIT=0
            . "$GITHUB_ENV"; PATH="$(cat "$GITHUB_PATH"):$PATH""#,
            admin.address(),
            token.trim(),
            ca.trim(),
            runner.engine().url()
        );
        bed.wait_synced()?;
        Ok(Self { bed, environment })
    }

    /// Runs a script as GitHub does, checks its exit code and a part of its output, and returns the output.
    fn expect(&self, script: &str, code: i32, text: &str) -> Result<String> {
        println!("$ {}", script.trim());
        let line = format!("exec 2>&1; {}\n{script}", self.environment);
        let output = self.bed.host(RUNNER).run(&["bash", "-ec", &line], secs(240))?;
        ensure!(
            output.status.code() == Some(code) && output.stdout.contains(text),
            "expected exit code {code} and {text:?}, but got {}:\n{}",
            output.status,
            output.stdout
        );
        Ok(output.stdout)
    }

    /// Runs the step that deploys after the shell commands `edit`, and returns the bytes that the runner has sent.
    fn deploy(&self, edit: &str, code: i32, text: &str) -> Result<u64> {
        let before = self.count_sent_bytes()?;
        self.expect(&format!("{edit}; {}", script_of("Deploy")?), code, text)?;
        Ok(self.count_sent_bytes()?.saturating_sub(before))
    }

    fn count_sent_bytes(&self) -> Result<u64> {
        let table = self.bed.host(RUNNER).tool(&["cat", "/proc/net/dev"])?;
        let mut total = 0;
        for (interface, counters) in table.lines().filter_map(|line| line.split_once(':')) {
            if interface.trim() != "lo" {
                let sent = counters.split_whitespace().nth(8).context("a counter is missing")?;
                total += sent.parse::<u64>()?;
            }
        }
        Ok(total)
    }

    fn wait_page(&self, expected: &str) -> Result<()> {
        wait_for(&format!("the page {expected} on both servers"), secs(60), || {
            let mut pages = Vec::new();
            for (host, container) in self.bed.running("shop_web").containers() {
                pages.push(self.bed.host(host).exec(&container.id, "cat /page")?.trim().to_owned());
            }
            require(pages == [expected; 2], format!("{pages:?}"))
        })
    }

    /// Returns the names in the image events of a host's engine.
    fn list_image_events(&self, host: usize) -> Result<String> {
        let now = UNIX_EPOCH.elapsed()?;
        let until = format!("--until={}.{:09}", now.as_secs(), now.subsec_nanos());
        let format = "--format={{.Actor.Attributes.name}}";
        self.bed.host(host).docker(["events", "--since=1", &until, "--filter=type=image", format])
    }
}

#[test]
fn a_deployer_builds_deploys_and_rolls_back_with_the_workflow_of_the_manual() -> Result<()> {
    let mut runner = Runner::set_up()?;
    runner.expect(script_of("Install the client")?, 0, "Installed")?;
    let sent = runner.deploy("echo v1 >page", 0, "3 of 3 layers")?;
    ensure!(sent > NOISE_BYTES, "the first deploy has sent only {sent} bytes");
    runner.wait_page("v1")?;
    runner.deploy("true", 0, "up to date")?;

    // A restart empties the layer cache, as does an hour without a deploy.
    println!("restarting the node");
    runner.bed.host_mut(0).kill_shoal()?;
    runner.bed.host_mut(0).start_shoal()?;
    runner.bed.wait_members(&SERVERS, secs(60))?;
    let sent = runner.deploy("echo v2 >page", 0, "1 of 3 layers")?;
    ensure!(sent < NOISE_BYTES / 2, "the second deploy has sent {sent} bytes");
    runner.wait_page("v2")?;
    runner.expect(script_of("Roll back")?, 0, "rolled back")?;
    runner.wait_page("v1")?;

    for host in 0..=RUNNER {
        let names = runner.list_image_events(host)?;
        let has_built = names.contains("shoal.invalid/build");
        ensure!(has_built == (host == RUNNER), "the engine of h{host} has seen:\n{names}");
        let tagged = runner.bed.host(host).docker(["images", "--quiet", "shop-web"])?;
        ensure!(tagged.trim().is_empty(), "h{host} has the tag shop-web on {tagged}");
    }
    check_refusals(&runner)?;
    runner.wait_page("v1")?;
    runner.bed.done()
}

fn check_refusals(runner: &Runner) -> Result<()> {
    let admin = runner.bed.host(0);
    runner.deploy("IMAGE=bank/web", 1, "belongs to namespace bank")?;
    runner.expect("shoal deploy --build-on h1 --yes", 1, "needs the role admin")?;
    runner.expect("IMAGE=shop/other shoal diff", 3, "differs from the project")?;
    let added = admin.docker(["images", "--quiet", "cluster.shoal/other"])?;
    ensure!(added.trim().is_empty(), "a repeated upload has added a tag to {added}");
    // The first server has unpacked the base layer from another copy, so its engine reports no configuration for this image.
    runner.deploy("echo VOLUME /data >>Dockerfile", 1, "web: /data")?;
    let left = admin.docker(["ps", "--all", "--quiet", "--filter=name=shoal-image-check"])?;
    ensure!(left.trim().is_empty(), "the check of the image has left the containers {left}");

    // The server has all these layers, but not from this namespace.
    admin.shoal(["user", "grant", "ci", "deployer:bank"])?;
    let inspect = "docker inspect -f '{{json .RootFS.Layers}}' shoal.invalid/last-build:shop_web";
    let layers: Value = serde_json::from_str(&runner.expect(inspect, 0, "sha256:")?)?;
    let config = json!({ "rootfs": { "type": "layers", "diff_ids": layers } });
    let offer = format!(
        r#"curl -sS --cacert "$DOCKER_CERT_PATH/ca.pem" -H "Authorization: Bearer $SHOAL_API_TOKEN" -d '{}' https://{}:2376/shoal/v1/stacks/bank/image-uploads"#,
        json!({ "name": "bank/web:latest", "config": config.to_string() }),
        admin.address()
    );
    let response: Value = serde_json::from_str(&runner.expect(&offer, 0, "missing")?)?;
    ensure!(response["missing"] == layers, "of the layers {layers}, the node wants {response}");

    admin.shoal(["namespace", "update", "shop", "--allow", "max-image-bytes=5MiB"])?;
    runner.deploy("echo v3 >page", 1, "5 MiB of uploaded images").map(drop)
}
