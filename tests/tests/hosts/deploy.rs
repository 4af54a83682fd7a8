//! `shoal deploy` with the real Compose: a running project is adopted, and then follows a git repository and an image tag.

use std::fs;

use anyhow::{Result, ensure};
use tests::{Testbed, require, secs, wait_for};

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
    let setup = shell_setup(&bed, host)?;
    let expect = |script: &str, code: u8, text: &str| {
        let line =
            format!("{setup}; cd shop; export DOCKER_BUILDKIT=0; ({script}) 2>&1; echo exit=$?");
        let output = host.run(&["sh", "-c", &line], secs(180))?.stdout;
        ensure!(
            output.contains(text) && output.trim_end().ends_with(&format!("exit={code}")),
            "{script}:\n{output}"
        );
        Ok(())
    };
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

    expect(
        "echo v1 >version; echo one >page; docker compose up -d || docker-compose up -d",
        0,
        "",
    )?;
    host.exec("shop-web-1", "echo kept >/www/data/note")?;
    expect("shoal deploy -y", 1, "--adopt")?;
    expect("export CODE=7; shoal deploy -y --adopt", 1, "checked with 7")?;
    expect(
        "docker inspect -f {{.State.Status}},{{.HostConfig.RestartPolicy.Name}} shop-web-1",
        0,
        "running,always",
    )?;
    serves("v1 one kept")?;
    expect("shoal deploy -y --adopt", 0, "removed Compose's containers")?;
    serves("v1 one kept")?;
    expect("shoal diff", 0, "up to date")?;

    let commit = "git init -q; git add -f .; git -c user.name=ann -c user.email=ann@shop.example commit --no-gpg-sign -qm v2";
    expect(&format!("echo v2 >version; echo two >page; {commit}"), 0, "")?;
    expect("shoal diff | grep Image: && shoal service pull shop_web", 0, "shop_web is up to date")?;
    expect("shoal deploy -y --git . --if-new", 0, "restarts shop_web.1")?;
    serves("v2 two kept")?;

    expect(
        "echo v3 >version; echo VOLUME /db >>Dockerfile; docker compose build || docker-compose build; shoal service pull -d shop_web",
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
        "echo 'services: {db: {image: shop-web}}' >db.yaml; shoal deploy -y -f db.yaml -p new",
        1,
        "- db: /db",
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
