//! Two teams share a cluster through the TLS API, with the unmodified docker CLI.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text};

const STACK: &str = r#"
services:
  web:
    image: shoal/busybox:1
    command: sh -c 'echo started; mkdir /www; cp /run/secrets/team /www/index.html; exec httpd -f -h /www'
    secrets: [team]
    stop_signal: SIGKILL
    networks: [default, proxy]
    volumes: ["data:/data"]
    deploy: { replicas: 2, placement: { max_replicas_per_node: 1 } }
networks: { proxy: { external: true } }
volumes: { data: {} }
secrets: { team: { file: ./team } }
"#;

/// The flags of `docker service create` that a namespace refuses, each with a part of the reason.
const REFUSED_FLAGS: [(&str, &str); 18] = [
    ("--mount type=bind,source=/,target=/host", "bind=/"),
    (
        "--mount source=shop_v,target=/v,volume-opt=o=bind,volume-opt=device=/",
        "volume-driver=local",
    ),
    ("--mount source=bank_data,target=/v", "volume=bank_data"),
    (
        "--mount 'source={{.Service.Labels.v}},target=/v' --label v=bank_data",
        "begin the name with shop_",
    ),
    ("--cap-add SYS_ADMIN", "cap=SYS_ADMIN"),
    ("--container-label shoal.privileged=true", "shoal.privileged needs"),
    ("--container-label shoal.devices=/dev/zero", "shoal.devices needs"),
    ("--sysctl net.ipv4.ip_forward=1", "sysctl=net.ipv4.ip_forward"),
    ("--network host", "network=host"),
    ("--log-driver syslog", "log-driver=syslog"),
    ("--publish 9000:80", "ports=9000"),
    ("--label 'traefik.http.routers.shop.rule=Host(`bank.example`)'", "domain=bank.example"),
    (
        "--label 'traefik.http.routers.shop.rule=PathPrefix(`/`)'",
        "limit every alternative with Host",
    ),
    ("--label traefik.http.routers.shop.middlewares=bank-auth", "middleware=bank-auth"),
    ("--label com.docker.stack.namespace=bank", "the stack bank"),
    ("--network proxy --hostname db", "the hostname db"),
    ("--name bank_spy", "deployer:bank"),
    ("--name spy", "is in no namespace"),
];

/// Other commands that a deployer may not run.
const REFUSED_COMMANDS: [(&str, &str); 11] = [
    (
        "docker service create -d --name shop_spy bank/private sleep 1d",
        "refuses the image bank/private",
    ),
    ("docker network create -d overlay --subnet 10.99.0.0/24 shop_own", "network-options"),
    ("docker network create -d macvlan --scope swarm shop_lan", "network-options"),
    ("docker secret create --driver vault shop_key", "secret-driver=vault"),
    ("docker run --rm shoal/busybox:1 true", "needs the role admin"),
    ("docker exec --privileged shop_web.1 true", "a privileged exec"),
    ("docker cp team shop_web.1:/bin/", "archive needs the role admin"),
    ("docker exec bank_web.1 true", "No such container"),
    ("docker service rm bank_web", "not found"),
    ("docker swarm join-token manager", "needs the role admin"),
    ("docker node update --availability drain h0", "needs the role admin"),
];

/// Runs a script on h1, in which `docker` and `shoal` use a user's context. Returns whether it succeeded, and its output.
fn run_as(bed: &Testbed, user: &str, script: &str) -> Result<(bool, String)> {
    let home = bed.directory().join(user);
    std::fs::create_dir_all(&home)?;
    let binary = tests::shoal::find_binary().context("shoal is not built")?;
    let script = format!(
        r#"cd {}; unset DOCKER_HOST SHOAL_HOST; export DOCKER_CONFIG=$PWD/.docker DOCKER_CONTEXT=shoal SHOAL_CONTEXT=shoal
        shoal() {{ {} "$@"; }}
        {script}"#,
        home.display(),
        binary.display()
    );
    let output = bed.host(1).run(&["bash", "-ec", &script], secs(120))?;
    Ok((output.status.success(), output.stdout + &output.stderr))
}

fn prints(bed: &Testbed, user: &str, script: &str, expected: &str) -> Result<String> {
    let (succeeded, text) = run_as(bed, user, script)?;
    ensure!(succeeded && text.contains(expected), "{user}: {script}: {text}");
    Ok(text)
}

#[test]
fn two_teams_deploy_side_by_side_through_tls() -> Result<()> {
    let flags = vec!["--api-tls".into(), ":2376".into()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(2) })?;
    add_teams(&bed)?;
    for (user, team) in [("ann", "shop"), ("ci", "bank")] {
        let deploy = format!(
            "echo {team}-secret >team; cat >stack.yml <<'END'{STACK}END\ndocker stack deploy -c stack.yml {team}"
        );
        prints(&bed, user, &deploy, "Creating service")?;
    }
    tasks_are_usable_and_separate(&bed)?;
    each_refusal_is_audited(&bed)?;
    revocation_ends_an_exec(&bed)?;
    prints(&bed, "ci", "docker stack rm bank", "Removing service bank_web")?;
    bed.wait_running("bank_web", 0, secs(60))?;
    autolock_holds_after_a_reboot(&mut bed)?;
    bed.done()
}

/// Ann logs in with an invitation. The CI system imports a context.
fn add_teams(bed: &Testbed) -> Result<()> {
    let admin = bed.host(0);
    admin.docker_by_shoal(["network", "create", "--driver", "overlay", "proxy"])?;
    bed.host(0).docker(["tag", BUSYBOX, "bank/private"])?;
    for team in ["shop", "bank"] {
        admin.shoal([
            "namespace",
            "add",
            team,
            "--network",
            "proxy",
            "--allow",
            "image=shoal/busybox",
        ])?;
    }
    let invitation = admin.shoal(["user", "add", "ann", "--grant", "deployer:shop"])?;
    let login = format!("shoal login {} <<<{}", admin.address(), invitation.trim());
    prints(bed, "ann", &login, "logged in as ann: deployer:shop")?;
    admin.shoal(["user", "add", "ci", "--no-invite", "--grant", "deployer:bank"])?;
    let archive = bed.directory().join("ci.tar").display().to_string();
    bed.host(1).shoal(["user", "key", "ci", "--output", &archive])?;
    let import =
        format!("DOCKER_CONTEXT=default docker context import shoal {archive}; shoal whoami");
    prints(bed, "ci", &import, "ci: deployer:bank").map(drop)
}

fn tasks_are_usable_and_separate(bed: &Testbed) -> Result<()> {
    for (user, team, other) in [("ann", "shop", "bank"), ("ci", "bank", "shop")] {
        bed.wait_running(&format!("{team}_web"), 2, secs(90))?;
        // One replica is on the host that takes the request, and one is not.
        for slot in 1..=2 {
            let exec = format!("docker exec -i {team}_web.{slot}");
            wait_for("the replica to reach its own service by the shared alias", secs(60), || {
                let script = format!("{exec} timeout 3 wget -q -O - web");
                prints(bed, user, &script, &format!("{team}-secret"))
            })?;
            prints(bed, user, &format!("echo input | {exec} sh -c 'cat; echo end'"), "input\nend")?;
            let run = format!("echo input | shoal run {team}_web.{slot} cat - /run/secrets/team");
            prints(bed, user, &run, &format!("input\n{team}-secret"))?;
            prints(bed, user, &format!("! shoal run {other}_web.{slot} true"), "not found")?;
            // The default capabilities without NET_RAW.
            prints(bed, user, &format!("{exec} grep CapBnd /proc/1/status"), "a80405fb")?;
        }
        let lists =
            "for it in stack service secret network volume container; do docker $it ls; done
            docker info; docker node ps h0 h1; shoal status";
        let listed = prints(bed, user, lists, &format!("{team}_team"))?;
        // A random id can contain the team's name, so only whole words count.
        let mut words = listed.split(|letter: char| !letter.is_ascii_alphanumeric());
        ensure!(!words.any(|word| word == other), "{user} sees {other}: {listed}");
        prints(bed, user, &format!("docker service logs {team}_web"), "started")?;
    }
    Ok(())
}

fn each_refusal_is_audited(bed: &Testbed) -> Result<()> {
    let create =
        |flags| format!("docker service create -d --name shop_spy {flags} {BUSYBOX} sleep 1d");
    let flags = REFUSED_FLAGS.map(|(flags, reason)| (create(flags), reason));
    let commands = REFUSED_COMMANDS.map(|(command, reason)| (command.to_owned(), reason));
    for (command, reason) in flags.iter().chain(&commands) {
        let (succeeded, text) = run_as(bed, "ann", command)?;
        ensure!(!succeeded && text.contains(reason), "{command}: {text}");
    }
    wait_for("an entry for each refusal", secs(60), || {
        let log = bed.host(1).shoal(["audit", "--user", "ann", "--denied", "--format", "json"])?;
        for (command, reason) in flags.iter().chain(&commands) {
            ensure!(log.contains(reason), "none for `{command}`: {log}");
        }
        Ok(())
    })?;

    // The docker CLI cannot name a foreign object, so these requests carry its id.
    let id =
        |kind, name| bed.host(0).docker_by_shoal([kind, "inspect", "--format", "{{.ID}}", name]);
    let token = bed.host(0).shoal(["user", "token", "ann"])?;
    let secret = serde_json::json!({
        "SecretID": id("secret", "bank_team")?.trim(),
        "SecretName": "shop_team",
        "File": { "Name": "a", "UID": "0", "GID": "0", "Mode": 292 },
    });
    let network = serde_json::json!({ "Target": id("network", "bank_default")?.trim() });
    let unconfined = r#""Privileges":{"Seccomp":{"Mode":"unconfined"}}"#.to_owned();
    for (container, networks) in [
        (format!(r#""Secrets":[{secret}]"#), String::new()),
        (r#""Env":[]"#.into(), network.to_string()),
        (unconfined, String::new()),
    ] {
        let script = format!(
            r#"shoal trust ca >ca.pem; curl -sS --noproxy '*' -w '%{{http_code}}' --cacert ca.pem -H 'Authorization: Bearer {}' https://{}:2376/services/create \
            -d '{{"Name":"shop_spy","TaskTemplate":{{"Networks":[{networks}],"ContainerSpec":{{"Image":"{BUSYBOX}",{container}}}}}}}'"#,
            token.trim(),
            bed.host(0).address()
        );
        let (_, text) = run_as(bed, "ann", &script)?;
        ensure!(text.ends_with("403") || text.ends_with("404"), "{script}: {text}");
    }
    let services = bed.host(0).docker_by_shoal(["service", "ls", "--format", "{{.Name}}"])?;
    ensure!(services.split_whitespace().eq(["bank_web", "shop_web"]), "{services}");
    Ok(())
}

fn revocation_ends_an_exec(bed: &Testbed) -> Result<()> {
    let session =
        "(docker exec shop_web.1 sh -c 'echo open; sleep 1d' || true; echo closed) >session 2>&1 &";
    run_as(bed, "ann", session)?;
    let wait_output = |expected: &str| {
        wait_for_text(expected, secs(60), || {
            Ok(std::fs::read_to_string(bed.directory().join("ann/session"))?)
        })
    };
    wait_output("open")?;
    bed.host(1).shoal(["user", "rm", "ann"])?;
    wait_output("closed")?;
    prints(bed, "ann", "! docker service ls", "authentication required").map(drop)
}

fn autolock_holds_after_a_reboot(bed: &mut Testbed) -> Result<()> {
    let printed = bed.host(0).docker_by_shoal(["swarm", "update", "--autolock=true"])?;
    let key = bed.host(1).docker_by_shoal(["swarm", "unlock-key", "--quiet"])?;
    ensure!(key.starts_with("SWMKEY-1-") && printed.contains(key.trim()), "{printed}");
    let plain = bed.host(1).shoal_data().join("node.key");
    wait_for("the lock", secs(30), || require(!plain.exists(), "node.key exists"))?;
    bed.crash(1)?;
    bed.restart(1)?;
    let docker = format!("DOCKER_CONTEXT= docker --host {}", bed.host(1).shoal_api().url());
    prints(bed, "admin", &format!("! {docker} service ls"), "needs to be unlocked")?;
    prints(
        bed,
        "admin",
        &format!("{docker} swarm unlock <<<{}; {docker} service ls", key.trim()),
        "shop_web",
    )?;
    bed.wait_running("shop_web", 2, secs(90))
}
