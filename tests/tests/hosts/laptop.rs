//! A whole day from a laptop that has only the client-only build of shoal, a release, Compose and ssh.
//! Its three servers are fresh, and cannot log in to each other.
//!
//! The test looks at the servers' engines only to judge the result.

use std::fs;

use anyhow::{Context, Result, ensure};
use tests::acme_ca::AcmeCa;
use tests::{Options, Testbed, postgres, require, run, secs, wait_for};

use crate::tutorial::{blocks, section};

const SERVERS: [usize; 3] = [0, 1, 2];
const LAPTOP: usize = 3;

const COMPOSE: &str = r#"
services:
  web:
    build: .
    command: sh -c 'test -z "$$CRASH" && exec httpd -f -p 3000 -h /www'
    environment: { CRASH: "${CRASH:-}" }
    stop_signal: SIGKILL
    restart: always
    depends_on: [cache]
    x-shoal: { domain: "${DOMAIN:-shop.example}:3000" }
  cache:
    image: shoal/busybox:1
    command: sh -c 'hostname >>/cache/hosts; echo cache is up; test ! -e /cache/broken && exec sleep 1000'
    stop_signal: SIGKILL
    restart: always
    volumes: ["cache:/cache"]
    deploy: { placement: { constraints: [node.hostname==h2] } }
  db:
    image: shoal/postgres:18
    environment: { POSTGRES_PASSWORD_FILE: /run/secrets/password }
    secrets: [password]
    restart: always
    volumes: ["data:/var/lib/postgresql"]
    deploy: { labels: { shoal.allow-from: web } }
volumes:
  cache:
  data:
secrets:
  password: { external: true }
"#;

/// The second service is created only after the test has made the first one healthy.
const GATED_COMPOSE: &str = r#"
x-shoal: { cluster: production }
services:
  first: &service
    image: shoal/busybox:1
    command: sleep 1000
    stop_signal: SIGKILL
    restart: always
    healthcheck: { test: test -e /open, interval: 1s, retries: 300 }
    deploy: { placement: { constraints: [node.hostname==h1] } }
  second:
    <<: *service
    healthcheck: { test: "true", interval: 1s }
    depends_on: { first: { condition: service_healthy } }
"#;

/// The laptop's commands get only these variables.
const ENVIRONMENT: [&str; 5] =
    ["env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/bin:/bin", "DOCKER_BUILDKIT=0"];

/// Leaves the laptop without Docker, and logs each ssh connection. `$0` is the testbed's directory.
const SET_UP_LAPTOP: &str = r#"
    systemctl stop docker.socket docker.service
    rm -f /usr/bin/docker /usr/local/bin/docker
    install "$0/client" /usr/local/bin/shoal
    ln -s "$0/release" /root/release
    install "$0/docker-compose" /usr/local/bin/docker-compose
    mkdir -p /root/.ssh /root/shop
    install -m 600 "$0/key" /root/.ssh/key
    cp "$0/ssh_config" /root/.ssh/config
    cd /root/shop
    cp "$0/compose.yaml" "$0/gated.yaml" "$0/shoal.toml" "$0/preview.sh" .
    printf 'FROM shoal/busybox:1\nCOPY index.html /www/\n' >Dockerfile
    echo v1 >index.html"#;

/// Writes the client `$2`, and a release with the server's binary `$1`, into the directory `$0`.
const PACKAGE: &str = r#"
    cd "$0"
    mkdir release archive
    strip -o client "$2"
    strip -o archive/shoal "$1"
    architecture="$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')"
    tar -I 'gzip -1' -cf "release/shoal-0-linux-$architecture.tar.gz" archive
    rm -r archive
    cd release
    sha256sum shoal-* >SHA256SUMS"#;

/// Writes an ssh key and this machine's Compose into the directory `$0`.
pub(crate) const MAKE_KEY_AND_COPY_COMPOSE: &str = r#"
    cd "$0"; ssh-keygen -q -t ed25519 -N '' -f key
    for compose in $(command -v docker-compose) /usr/lib*/docker/cli-plugins/docker-compose ~/.docker/cli-plugins/docker-compose; do
        if "$compose" version --short | grep -qv '^1\.'; then exec cp "$compose" .; fi
    done; false"#;

struct Laptop {
    bed: Testbed,
    ca: AcmeCa,
}

impl Laptop {
    fn set_up() -> Result<Self> {
        let bed = Testbed::with(Options { systemd: true, ..Options::hosts(LAPTOP + 1) })?;
        postgres::load_like_official(&bed, "shoal/postgres:18")?;
        let (ca, dir) = (AcmeCa::start(&bed, LAPTOP)?, bed.directory());
        let addresses = SERVERS.map(|index| bed.host(index).address());
        for name in ["shop.example", "pr-7.preview.example.com"] {
            ca.set_dns(name, &addresses)?;
        }
        let setting = |flag: &String| match flag.trim_start_matches('-').split_once('=') {
            Some((name, value)) => format!("{} = {value:?}\n", name.replace('-', "_")),
            None => "acme_agree = true\n".to_owned(),
        };
        let settings = String::from_iter(ca.flags().iter().map(setting));
        fs::write(dir.join("shoal.toml"), format!("http = ':80'\nhttps = ':443'\n{settings}"))?;
        let alias = |index: usize| format!("Host server{index}\n  HostName {}\n", addresses[index]);
        let common = "Host *\n  User root\n  IdentityFile ~/.ssh/key\n  StrictHostKeyChecking accept-new\n  LogLevel ERROR\n  PermitLocalCommand yes\n  LocalCommand echo >>~/connections\n";
        fs::write(dir.join("ssh_config"), SERVERS.map(alias).concat() + common)?;
        fs::write(dir.join("compose.yaml"), COMPOSE)?;
        fs::write(dir.join("gated.yaml"), GATED_COMPOSE)?;
        let recipe =
            section(include_str!("../../../docs/guides/deploy.md"), "A preview for each branch")?;
        fs::write(dir.join("preview.sh"), blocks(recipe, "sh").next().context("no recipe")?)?;
        let binary = tests::shoal::find_binary().context("no shoal binary")?;
        let client = std::env::var("SHOAL_CLIENT_BIN")
            .context("SHOAL_CLIENT_BIN must name the client-only build; tests/run sets it")?;
        run::slow_tool([
            "sh",
            "-ec",
            PACKAGE,
            &dir.to_string_lossy(),
            &binary.to_string_lossy(),
            &client,
        ])?;
        run::tool(["sh", "-ec", MAKE_KEY_AND_COPY_COMPOSE, &dir.to_string_lossy()])?;
        for index in SERVERS {
            bed.host(index).serve_openssh(&dir.join("key.pub"))?;
        }
        bed.host(LAPTOP).tool(&["sh", "-ec", SET_UP_LAPTOP, &dir.to_string_lossy()])?;
        Ok(Self { bed, ca })
    }

    /// Runs a script in the project's directory, and checks its exit code and a part of its output.
    fn expect(&self, script: &str, code: u8, text: &str) -> Result<()> {
        let line = format!("cd ~/shop; ({script}) 2>&1; echo exit=$?");
        let output = self
            .bed
            .host(LAPTOP)
            .run(&[&ENVIRONMENT[..], &["bash", "-c", &line]].concat(), secs(300))?
            .stdout;
        let is_expected =
            output.contains(text) && output.trim_end().ends_with(&format!("exit={code}"));
        require(is_expected, format!("{script}:\n{output}"))
    }

    fn wait_for(&self, script: &str, text: &str) -> Result<()> {
        wait_for(script, secs(90), || self.expect(script, 0, text))
    }

    fn wait_served(&self, name: &str, page: &str) -> Result<()> {
        wait_for(&format!("{page} at https://{name}"), secs(120), || {
            let response = self.ca.get(self.bed.host(1).address(), name)?;
            require(response.text.trim_end().ends_with(page), response.text)
        })
    }

    /// The containers and volumes on all servers whose names contain `part`.
    fn find_on_servers(&self, part: &str) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for host in SERVERS.map(|index| self.bed.host(index)) {
            let names = host.docker(["ps", "-a", "--format={{.Names}}"])?
                + "\n"
                + &host.docker(["volume", "ls", "-q"])?;
            found.extend(names.lines().filter(|name| name.contains(part)).map(str::to_owned));
        }
        Ok(found)
    }

    fn wait_until_gone(&self, part: &str) -> Result<()> {
        wait_for(&format!("the removal of {part}"), secs(45), || {
            let found = self.find_on_servers(part)?;
            require(found.is_empty(), format!("{found:?}"))
        })
    }
}

/// A console in a new container of the database, which reaches the running one over the network.
fn query(sql: &str) -> String {
    format!("echo \"{sql}\" | shoal run -e PGPASSWORD=secret db psql -h db -U postgres -At")
}

#[test]
fn a_cluster_is_built_used_and_cleared_from_a_laptop() -> Result<()> {
    let mut laptop = Laptop::set_up()?;
    laptop.expect("shoal status", 4, "cannot reach")?;
    laptop.expect("shoal node add server0", 1, "pass --from DIRECTORY")?;
    laptop.expect(
        "shoal node add --from ~/release --config shoal.toml server0 server1 server2",
        0,
        "",
    )?;
    laptop.wait_for("shoal node ls | grep -ci alive", "3")?;
    laptop.expect("shoal node upgrade --from ~/release server1", 0, "already runs")?;
    laptop.expect(
        "printf secret | shoal secret create password && shoal deploy -y",
        0,
        "release 1",
    )?;
    laptop.wait_served("shop.example", "v1")?;
    laptop.expect("shoal secret ls", 0, "shop_db")?;
    laptop.expect("rm ~/connections; shoal ps; wc -l <~/connections", 0, "\n1\n")?;
    laptop.expect("shoal logs", 0, "cache is up")?;
    laptop.expect("shoal exec web cat /www/index.html", 0, "v1")?;
    laptop.expect("cd /; shoal logs db", 1, "Did you mean shop_db?")?;
    laptop.wait_for(&query("create table orders as select 42 as id"), "SELECT 1")?;

    run_consoles(&laptop)?;
    forward_the_database(&laptop)?;

    laptop.expect("echo v2 >index.html; sed -i 's/cache is up/changed/' compose.yaml; shoal deploy -y --no-deps web", 0, "1 to update")?;
    laptop.wait_served("shop.example", "v2")?;
    laptop.expect("shoal rollback -y", 0, "rolled back")?;
    laptop.wait_served("shop.example", "v1")?;
    laptop.expect(
        "old=$(shoal ps -q web); shoal restart web && shoal ps -q web | grep -v $old",
        0,
        "",
    )?;

    back_up_and_restore(&laptop)?;
    // The lease of the console that was killed has expired meanwhile.
    for service in ["web", "db", "cache"] {
        laptop.wait_until_gone(&format!("shop_{service}-run-"))?;
    }
    deploy_and_remove_a_preview(&laptop)?;
    remove_the_stack(&laptop)?;
    lose_the_first_server(&mut laptop)?;
    laptop.bed.done()
}

/// The client has used server0 so far. It dies during a deploy, and the next command still takes it to be up.
fn lose_the_first_server(laptop: &mut Laptop) -> Result<()> {
    let deploy = "shoal deploy -f gated.yaml -p gated";
    laptop.expect("shoal cluster name production", 0, "production")?;
    let declined = format!("echo n | script -qec '{deploy}' /dev/null");
    laptop.expect(&declined, 1, "Deploy? (cluster production)")?;
    let script = format!("cd ~/shop; {deploy} -y >/tmp/deploy 2>&1; echo status=$? >>/tmp/deploy");
    let words = ENVIRONMENT.into_iter().chain(["bash", "-c", script.as_str()]);
    laptop.bed.host(LAPTOP).spawn("deploy", &Vec::from_iter(words.map(str::to_owned)), &[])?;
    let find_first =
        |bed: &Testbed| bed.host(1).docker(["ps", "-q", "--filter", "name=gated_first"]);
    wait_for("the first service of the deploy", secs(90), || {
        let output = laptop.bed.host(LAPTOP).tool(&["cat", "/tmp/deploy"])?;
        require(!find_first(&laptop.bed)?.trim().is_empty(), output)
    })?;

    laptop.bed.crash(0)?;
    laptop.expect("shoal ps -p gated", 0, "using ssh://server")?;
    laptop.bed.host(1).docker(["exec", find_first(&laptop.bed)?.trim(), "touch", "/open"])?;
    laptop.wait_for("cat /tmp/deploy", "status=")?;
    for text in ["status=0", "using ssh://server", "deployed stack gated"] {
        laptop.expect("cat /tmp/deploy", 0, text)?;
    }
    let containers = laptop.bed.host(1).docker(["ps", "-aq", "--filter", "name=gated_second"])?;
    ensure!(containers.lines().count() == 1, "containers of the second service: {containers:?}");
    Ok(())
}

fn run_consoles(laptop: &Laptop) -> Result<()> {
    laptop.expect("shoal run -e 'A={{x}}' web sh -c 'echo $A; exit 7'", 7, "{{x}}")?;
    laptop.expect(
        "head -c 3000000 /dev/urandom >/tmp/a; shoal run web cat </tmp/a | cmp - /tmp/a",
        0,
        "",
    )?;
    laptop.expect("script -qec 'stty rows 31 cols 99; shoal run web sh -c \"until stty size 2>&1 | grep 31; do sleep 0.1; done\"' /dev/null", 0, "31 99")?;
    laptop.expect("! shoal run web no-such-program", 0, "not found")?;
    for command in ["", "/start", "/start -p 5433"] {
        laptop.expect(&format!("shoal run db {command}"), 1, "could corrupt")?;
    }
    laptop.expect("shoal run db ls /var/lib/postgresql/data /run/secrets", 0, "PG_VERSION")?;
    laptop.expect("shoal run web nc -w 5 db 5432 && ! shoal run cache nc -w 1 db 5432", 0, "")?;
    laptop.expect(
        "shoal run cache touch /cache/broken; shoal exec cache test -e /cache/broken",
        0,
        "",
    )?;
    laptop.expect("shoal restart -d cache", 0, "")?;
    laptop.wait_for("shoal ps cache", "non-zero exit")?;
    laptop.expect("shoal run cache rm /cache/broken", 0, "")?;
    let own = "shoal service scale -d shop_cache=0; until shoal run cache </dev/null >/tmp/own; do sleep 0.5; done 2>/dev/null &
        until grep -q 'cache is up' /tmp/own; do sleep 0.1; done
        ! shoal run cache && ! shoal service scale shop_cache=1 && kill $! && pkill -f '^shoal run'";
    laptop.expect(&format!("touch /tmp/own; {own}"), 0, "runs its command on its data")?;
    laptop.wait_for("shoal service scale -d shop_cache=1", "")?;
    laptop.expect("shoal audit", 0, "service run")?;
    let killed = "shoal run web sh -c 'echo started; sleep 1000' >/tmp/out & until grep started /tmp/out; do sleep 0.1; done; kill -9 $!";
    laptop.expect(killed, 0, "started")
}

fn forward_the_database(laptop: &Laptop) -> Result<()> {
    let script = "shoal port-forward db 15432:5432 >/tmp/out & trap 'kill $!' EXIT
        until grep -q 15432 /tmp/out; do sleep 0.1; done
        for attempt in 1 2; do PGPASSWORD=secret $(ls /usr/lib/postgresql/*/bin/psql | tail -n 1) -h 127.0.0.1 -p 15432 -U postgres -Atc 'table orders'; done";
    laptop.expect(script, 0, "42\n42")
}

/// The target is a directory that all servers share, and that the laptop lacks.
fn back_up_and_restore(laptop: &Laptop) -> Result<()> {
    let share = laptop.bed.directory().join("share");
    fs::create_dir(&share)?;
    for host in SERVERS.map(|index| laptop.bed.host(index)) {
        let mount =
            r#"mkdir /backups; mount --bind "$0" /backups; mount -o remount,bind,rw /backups"#;
        host.tool(&["sh", "-ec", mount, &share.to_string_lossy()])?;
    }
    laptop.expect("shoal backup target add nas /backups", 0, "")?;
    laptop.wait_for("shoal backup run", "")?;
    laptop.expect("shoal backup verify", 0, "shop_data")?;
    laptop.expect(&query("drop table orders"), 0, "DROP")?;
    laptop.expect("shoal volume restore --stop shop_data", 0, "")?;
    laptop.wait_for(&query("table orders"), "42")
}

fn deploy_and_remove_a_preview(laptop: &Laptop) -> Result<()> {
    laptop.expect("echo branch >index.html; PR=7 sh preview.sh up", 0, "")?;
    laptop.wait_served("pr-7.preview.example.com", "branch")?;
    laptop.expect("PR=7 sh preview.sh down", 0, "deleted volume pr-7_data")?;
    laptop.expect("PR=7 sh preview.sh down", 0, "has no services")?;
    laptop.wait_until_gone("pr-7")?;
    laptop.wait_served("shop.example", "v1")
}

fn remove_the_stack(laptop: &Laptop) -> Result<()> {
    laptop.expect(
        "mkdir /tmp/shop; cp compose.yaml /tmp/shop; cd /tmp/shop; shoal down -y",
        1,
        "was deployed from",
    )?;
    laptop.expect("shoal down", 1, "add --yes")?;
    laptop.expect("shoal down -y", 0, "keep volume shop_cache (on h2)")?;
    let kept = laptop.find_on_servers("shop_")?;
    ensure!(
        ["shop_cache", "shop_data"].iter().all(|name| kept.iter().any(|found| found == name)),
        "{kept:?}"
    );
    let borrower = "services: {a: {image: 'shoal/busybox:1', command: sleep 1000, stop_signal: SIGKILL, volumes: ['old:/a']}}\nvolumes: {old: {name: shop_data}}";
    laptop.expect(
        &format!("echo \"{borrower}\" >/tmp/a.yaml; shoal deploy -yd -f /tmp/a.yaml -p other"),
        0,
        "",
    )?;
    laptop.expect("shoal down -y --volumes -p other", 0, "stack shop keeps it")?;
    laptop.expect("shoal deploy -y db", 0, "1 to create")?;
    laptop.wait_for(&query("table orders"), "42")?;
    laptop.expect("shoal volume rm -y shop_cache", 1, "is not a conflict copy")?;
    laptop.expect("shoal volume rm -y --data shop_data", 1, "service shop_db uses it")?;
    let protect =
        "sed -i.bak 's/^  data:$/  data: {external: true, name: shop_data}/' compose.yaml";
    laptop.expect(
        &format!("{protect}; shoal down -y --volumes"),
        0,
        "DELETE volume shop_cache (on h2)",
    )?;
    laptop.expect("cd /; shoal down -y --volumes -p shop", 0, "it is external")?;
    laptop.expect("mv compose.yaml.bak compose.yaml; shoal deploy -y db", 0, "")?;
    laptop.wait_for(&query("table orders"), "42")?;
    // The restore has set the earlier data aside.
    laptop.expect("shoal down -y --volumes >/tmp/plan", 0, "deleted volume shop_data")?;
    laptop.expect("shoal volume rm -y $(grep -o 'shop_data.kept-[^ ]*' /tmp/plan)", 0, "")?;
    laptop.wait_until_gone("shop_")?;
    laptop.expect(
        "(shoal service ls; shoal volume ls; shoal config ls; shoal network ls) | grep shop",
        1,
        "",
    )?;
    laptop.expect("shoal secret rm password", 0, "password")
}
