//! `shoal deploy` with the real Compose: a running project is adopted, and then follows a git repository and an image tag.

use std::fs;

use anyhow::{Result, ensure};
use tests::{Host, Testbed, require, secs, wait_for};

use crate::tutorial::shell_setup;

const COMPOSE: &str = r#"
services:
  check:
    image: shoal/busybox:1
    command: sh -c 'echo "checked with ${CODE:-0}"; exit ${CODE:-0}'
  web:
    build: .
    command: httpd -f -h /www
    stop_signal: SIGKILL
    restart: always
    depends_on: { check: { condition: service_completed_successfully } }
    ports: ["${PORT}:80"]
    volumes: ["data:/www/data", "./page:/www/page:ro"]
volumes:
  data:
"#;

/// Runs a script in the directory `shop`, with the node's socket as `DOCKER_HOST`, and checks its exit code and output.
pub(crate) fn run_in_project(
    bed: &Testbed,
    host: &Host,
    script: &str,
    code: u8,
    text: &str,
) -> Result<()> {
    let setup = shell_setup(bed, host)?;
    let compose = "compose() { if docker compose version >/dev/null 2>&1; then docker compose \"$@\"; else docker-compose \"$@\"; fi; }";
    let line = format!(
        "{setup}; {compose}; cd shop; export DOCKER_BUILDKIT=0; ({script}) 2>&1; echo exit=$?"
    );
    let output = host.run(&["sh", "-c", &line], secs(180))?.stdout;
    ensure!(
        output.contains(text) && output.trim_end().ends_with(&format!("exit={code}")),
        "{script}:\n{output}"
    );
    Ok(())
}

/// A script that starts an adoption, and kills it when it has printed `text`.
fn kill_adoption_at(host: &Host, text: &str) -> Result<String> {
    let binary = &host.shoal_up_argv()?[0];
    Ok(format!(
        "{{ '{binary}' deploy -y --adopt --accept-changes 2>&1 & echo $! >../pid; }} | {{ grep -m1 '{text}' && kill -9 $(cat ../pid); }}"
    ))
}

#[test]
fn a_compose_project_is_adopted_and_then_follows_git_and_a_tag() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let (host, project) = (bed.host(0), bed.directory().join("shop"));
    fs::create_dir(&project)?;
    fs::write(project.join("Dockerfile"), "FROM shoal/busybox:1\nCOPY version /www/\n")?;
    // As an editor on Windows saves them.
    for (name, text) in [("compose.yaml", COMPOSE), (".env", "PORT=8080\n")] {
        fs::write(project.join(name), format!("\u{feff}{}", text.replace('\n', "\r\n")))?;
    }
    let expect =
        |script: &str, code: u8, text: &str| run_in_project(&bed, host, script, code, text);
    let serves = |expected: &str| {
        wait_for(&format!("the response {expected}"), secs(60), || {
            let body = host.tool(&[
                "curl",
                "-fsS",
                "-m5",
                "http://127.0.0.1:8080/{version,page,data/note}",
            ])?;
            require(body.split_whitespace().eq(expected.split(' ')), body)
        })
    };

    expect("echo v1 >version; echo one >page; compose up -d", 0, "")?;
    host.exec("shop-web-1", "echo kept >/www/data/note")?;
    expect("shoal deploy -y", 1, "--adopt")?;
    // The run that undoes the adoption is not the one that has stopped the containers.
    expect(
        &format!("export CODE=7; {}", kill_adoption_at(host, "] shop_check")?),
        0,
        "shop_check",
    )?;
    expect("export CODE=7; shoal deploy -y --adopt --accept-changes", 1, "checked with 7")?;
    expect(
        "docker inspect -f {{.State.Status}},{{.HostConfig.RestartPolicy.Name}} shop-web-1",
        0,
        "running,always",
    )?;
    serves("v1 one kept")?;
    expect(
        "(shoal volume ls; shoal status; for kind in network secret config; do docker $kind ls; done) | grep -E 'shop_(data|default-|page|before)|adoption'",
        1,
        "",
    )?;
    expect("shoal deploy -y --adopt", 0, "removed Compose's containers")?;
    serves("v1 one kept")?;
    expect("shoal diff", 0, "up to date")?;

    let commit = "git init -q; git add -f .; git -c user.name=ann -c user.email=ann@shop.example commit --no-gpg-sign -qm v2";
    expect(&format!("echo v2 >version; echo two >page; {commit}"), 0, "")?;
    expect("shoal diff | grep Image: && shoal service pull shop_web", 0, "shop_web is up to date")?;
    expect("shoal deploy -y --git . --if-new", 0, "restarts shop_web.1")?;
    serves("v2 two kept")?;

    expect(
        "echo v3 >version; echo VOLUME /db >>Dockerfile; compose build; shoal service pull -d shop_web",
        0,
        "updating",
    )?;
    serves("v3 two kept")?;
    expect(
        "export PORT=8081; shoal deploy -y --no-build",
        1,
        "restore it. Nothing was changed.\n- web: /db",
    )?;
    expect(
        "shoal deploy -yd --no-build",
        0,
        "the next restart of shop_web deletes its data in /db",
    )?;
    expect(
        "echo 'services: {db: {image: shop-web}}' >db.yaml; shoal diff -f db.yaml -p new",
        3,
        "/db is a VOLUME of the image, and becomes volume",
    )?;
    expect(
        "sed -i 's|volumes: .\"|&data:/db\", \"|' compose.yaml; shoal deploy -y --no-build",
        1,
        "at /db is deleted",
    )?;
    expect("shoal service rollback -d shop_web; shoal service pull shop_web", 3, "rolled back")?;
    expect(
        "shoal service scale -d shop_web=0; shoal deploy -y --git . --if-new",
        3,
        "Nothing was changed",
    )?;
    bed.done()
}

const WITH_DATABASE: &str = r#"
x-shoal: { anonymous_volumes: { web: discard } }
services:
  db:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    volumes: ["data:/d"]
  web:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    init: true
    depends_on: [db]
    volumes: ["data:/d", "/cache"]
volumes:
  data:
"#;

#[test]
fn an_adoption_on_two_hosts_keeps_the_projects_data_and_its_only_writer() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    fs::create_dir(bed.directory().join("shop"))?;
    fs::write(bed.directory().join("shop/compose.yaml"), WITH_DATABASE)?;
    let (trial, live) = (bed.host(0), bed.host(1));
    let expect =
        |host, script: &str, code, text: &str| run_in_project(&bed, host, script, code, text);
    let eventually = |host, script: &str, code, text: &str| {
        wait_for(script, secs(60), || expect(host, script, code, text))
    };

    // A trial leaves a replicated volume on the other host, and Compose starts on its standby copy.
    let mount = "source=shop_data,target=/d,volume-label=shoal.copies=1";
    let create = format!(
        "shoal service create --name trial --constraint node.hostname==h0 --stop-signal SIGKILL --mount {mount} shoal/busybox:1 sh -c 'echo trial >/d/rows; sleep 1d'"
    );
    expect(trial, &format!("{create} && shoal service rm trial"), 0, "")?;
    bed.wait_copied("shop_data", 1, secs(60))?;
    let on_engine = format!("export DOCKER_HOST={}", live.engine().url());
    expect(live, &format!("{on_engine}; compose up -d"), 0, "")?;
    live.exec("shop-db-1", "echo production >/d/rows; echo only >/uploads")?;
    expect(
        live,
        "shoal deploy -y --adopt --leave-data",
        1,
        "shop_data is a replicated volume on h0",
    )?;
    expect(trial, "shoal deploy -y", 1, "container shop-db-1 on h1 writes volume shop_data")?;
    eventually(trial, "docker volume rm shop_data", 0, "")?;
    eventually(trial, "docker volume inspect shop_data", 1, "")?;
    live.docker(["volume", "create", "--label", "com.docker.stack.namespace=old", "pinned"])?;
    expect(trial, "docker volume rm -f pinned", 1, "It is on h1")?;

    // The command is killed after it has stopped the containers, and the status says so.
    expect(live, &kill_adoption_at(live, "] shop_db")?, 0, "shop_db")?;
    eventually(trial, "shoal status", 0, "the adoption of project shop on h1")?;
    expect(live, "shoal deploy -y --adopt", 0, "container shop-db-1-before-shoal")?;
    expect(live, "shoal exec shop_db cat /d/rows", 0, "production")?;
    expect(live, "docker cp shop-db-1-before-shoal:/uploads - | tar -xO", 0, "only")?;
    expect(live, "docker inspect shop-web-1", 1, "")?;
    bed.wait_copied("shop_data", 1, secs(60))?;

    expect(live, "compose run --rm -T web true", 1, "shoal run shop_db")?;
    expect(live, "docker start shop-db-1-before-shoal", 1, "shoal run shop_db")?;
    expect(live, "docker run --rm -v shop_data:/d shoal/busybox:1 cat /d/rows", 0, "production")?;
    live.docker(["run", "-d", "--name=other", "-vshop_data:/d", "shoal/busybox:1", "sleep", "1d"])?;
    let report = "on h1: container other writes volume shop_data";
    eventually(trial, "shoal status", 0, report)?;
    expect(trial, "shoal deploy -y -p shop", 0, report)?;
    live.docker(["kill", "other"])?;
    eventually(trial, "shoal status | grep -E 'container other|adoption'", 1, "")?;
    bed.done()
}
