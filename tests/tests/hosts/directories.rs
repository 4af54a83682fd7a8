//! Writable directories of a Compose project, which become replicated volumes.

use std::fs;

use anyhow::Result;
use tests::Testbed;

use crate::deploy::run_in_project;

const COMPOSE: &str = r#"
name: shop
services:
  web:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    restart: always
    user: "1000"
    volumes: ["./data:/data", "./data/rows:/rows:ro", "./logs:/logs"]
    healthcheck: { test: "echo started >>/data/starts; test ! -e /data/broken -o -e /tmp/old", interval: 1s, retries: 1 }
    deploy: { update_config: { monitor: 1s } }
"#;
const CREATE_DATA: &str = "mkdir -m 700 data && echo first >data/rows && chown -R 1000 data";
const HAS_DATA: &str = "shoal exec web sh -c 'cat /rows && stat -c %u:%a /data' | xargs";
const IN_SYNC: &str = "for second in $(seq 60); do
    [ $(shoal volume ls | grep -c 'in sync') = 2 ] && exit; sleep 1; done; exit 1";

fn create_project(bed: &Testbed) -> Result<()> {
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    run_in_project(bed, bed.host(0), CREATE_DATA, 0, "").map(drop)
}

#[test]
fn a_directory_is_filled_once_on_request_and_outlasts_the_stack() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    run("shoal deploy -y", 1, "--fill ./data")?;
    run("shoal deploy -y --fill date", 2, "date is not a directory")?;
    run("shoal deploy -y --fill data", 0, "./logs becomes volume shop_dir-logs")?;
    run(HAS_DATA, 0, "first 1000:700")?;
    run("shoal exec web sh -c 'echo second >>/data/rows'", 0, "")?;
    run("shoal deploy -y --fill data", 0, "")?;
    run("echo edit >data/rows; shoal deploy -y --fill data", 1, "filled only once")?;
    run("shoal deploy -y --ignore-files ./data && shoal deploy -y", 0, "stays as it is")?;
    run(IN_SYNC, 0, "")?;
    run("shoal down -y --volumes", 0, "keep volume shop_dir-data")?;
    let pin = format!("echo 'x-shoal: {{pin: {}}}' >pin.yaml", bed.host(0).name());
    let deploy_pinned =
        format!("{pin}; mkdir logs; cat compose.yaml >>pin.yaml; shoal deploy -y -f pin.yaml");
    run(&deploy_pinned, 1, "the data of ./data is in volume shop_dir-data")?;
    run("shoal down -y --volumes; shoal deploy -y", 0, "")?;
    run(HAS_DATA, 0, "first second 1000:700")?;
    run("shoal down -y && shoal volume rm --data -y shop_dir-data", 0, "")?;
    run("rm -r data/*; shoal deploy -y", 0, "./data is copied")?;
    run("shoal exec web stat -c %u:%a /data", 0, "1000:700")?;
    bed.done()
}

#[test]
fn an_adoption_moves_a_directory_and_a_failed_one_moves_it_back() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = bed.host(0).engine().url();
    let compose = |arguments: &str| format!("export DOCKER_HOST={engine}; compose {arguments}");
    // Only the task fails its check.
    run(&compose("up -d --wait && compose exec -T -u 0 web touch /tmp/old"), 0, "")?;

    let other = "run -d --name other -v $PWD/data:/data shoal/busybox:1 sleep 1d";
    run(&format!("docker -H {engine} {other}; shoal deploy -y --adopt"), 1, "other writes ./data")?;
    run(&format!("docker -H {engine} rm -f other"), 0, "")?;

    run("touch data/broken; shoal deploy -y --adopt --timeout 10s", 1, "adoption was undone")?;
    run(
        &compose("exec -T -u 0 web sh -c 'cat /data/rows && rm /data/broken /tmp/old'"),
        0,
        "first",
    )?;

    run("shoal deploy -y --adopt --timeout 60s", 0, "./data is moved into volume")?;
    run(HAS_DATA, 0, "first 1000:700")?;
    run(&compose("run --rm -T web true || echo refused"), 0, "refused")?;
    run(&compose("down; cat data"), 0, "shoal down --to-compose")?;
    run("shoal deploy -y -p second", 1, "the cluster has no data in second_dir-data")?;
    run(IN_SYNC, 0, "")?;
    run(&format!("shoal node drain --wait {}", bed.host(0).name()), 0, "")?;
    run("shoal deploy -y && shoal exec web sh -c 'echo second >>/data/rows'", 0, "")?;

    run("shoal down -y", 0, "--to-compose")?;
    run("shoal down -y --to-compose && shoal down -y --to-compose", 0, "neither services")?;
    run("! ls -d *.shoal-* && shoal volume ls", 0, "no volume is replicated")?;
    run(&compose("up -d --wait && compose exec -T web cat /rows | xargs"), 0, "first second")?;
    bed.done()
}

#[test]
fn removing_a_pin_moves_the_directories() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let pin = format!("echo 'x-shoal: {{pin: {}}}' >compose.override.yaml", bed.host(0).name());
    run(&format!("{pin}; mkdir logs; shoal deploy -y && rm compose.override.yaml"), 0, "")?;
    run("shoal exec web sh -c 'echo second >>/data/rows'", 0, "")?;
    run_in_project(&bed, bed.host(1), "shoal deploy -y", 1, "by a command on its host")?;

    // Compose reads this file, so the move is undone.
    run(
        "touch logs/env; echo 'services: {web: {env_file: logs/env}}' >compose.override.yaml",
        0,
        "",
    )?;
    run("shoal deploy -y", 1, "back as they were")?;
    run("rm compose.override.yaml logs/env; cat data/rows | xargs; shoal ps", 0, "first second")?;

    run("shoal deploy -y", 0, "./data is moved into volume")?;
    run(IN_SYNC, 0, "")?;
    run(&format!("shoal node drain --wait {}", bed.host(0).name()), 0, "")?;
    run(HAS_DATA, 0, "first second 1000:700")?;
    bed.done()
}

#[test]
fn the_volume_of_an_image_keeps_its_data_from_compose_and_back() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    let image = "FROM shoal/busybox:1\nRUN mkdir /data && echo first >/data/rows\nVOLUME /data";
    fs::write(directory.join("Dockerfile"), image)?;
    let service = "build: ., command: sleep 1d, stop_signal: SIGKILL, volumes: [named:/named], \
        environment: ['V=${V:-1}'], deploy: {update_config: {monitor: 1s}}";
    let file = format!("services: {{web: {{{service}}}}}\nvolumes: {{named: {{}}}}");
    fs::write(directory.join("compose.yaml"), file)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = bed.host(0).engine().url();
    let compose = |arguments: &str| format!("export DOCKER_HOST={engine}; compose {arguments}");
    let append = |row: &str| format!("web sh -c 'echo {row} | tee -a /named/rows >>/data/rows'");
    let read = "web cat /data/rows /named/rows | xargs";

    run(&compose(&format!("up -d && compose exec -T {}", append("second"))), 0, "")?;
    run(&compose("exec -T web hostname >name"), 0, "")?;
    run("shoal deploy -y --adopt", 0, "/data is a VOLUME of the image")?;
    run("V=2 shoal deploy -y && shoal exec web hostname | cmp - name", 0, "")?;
    run(IN_SYNC, 0, "")?;
    run(&format!("shoal node drain --wait {}", bed.host(0).name()), 0, "")?;
    run(&format!("shoal exec {}", append("third")), 0, "")?;

    run("shoal down -y --to-compose", 0, "`hostname: ")?;
    let rows = "first second third second third";
    run(&compose(&format!("up -d && compose exec -T {read}")), 0, rows)?;
    // shoal has let go of the volumes.
    run(&compose("down --volumes && ! docker volume ls | grep shop"), 0, "")?;

    run(&format!("shoal deploy -y && shoal exec {}", append("new")), 0, "")?;
    run(&format!("shoal down -y && shoal deploy -y && shoal exec {read}"), 0, "first new new")?;
    run("shoal down -y --volumes", 0, "DELETE volume shop_web_data.1")?;
    bed.done()
}

const PARTS: &str = r#"
name: shop
x-service: &service
  image: shoal/busybox:1
  command: sleep 1d
  stop_signal: SIGKILL
  deploy: { update_config: { monitor: 1s } }
services:
  library: { <<: *service, volumes: ["./data/media:/media", "./settings.json:/settings.json"] }
  fetcher:
    <<: *service
    volumes: ["./data/media/inbox:/inbox"]
    healthcheck: { test: "true", interval: 20m }
  reader: { <<: *service, volumes: ["./data:/all:ro"], profiles: [later] }
"#;

#[test]
fn each_mount_of_a_project_behind_a_link_shows_what_it_showed_under_compose() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    let directory = bed.directory().join("disk/shop");
    fs::create_dir_all(directory.join("data/media/inbox"))?;
    std::os::unix::fs::symlink(&directory, bed.directory().join("shop"))?;
    fs::write(directory.join("compose.yaml"), PARTS)?;
    for name in ["data/media/diary", "data/notes", "settings.json"] {
        fs::write(directory.join(name), "text\n")?;
    }
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = bed.host(0).engine().url();
    let compose = |arguments: &str| format!("export PWD DOCKER_HOST={engine}; compose {arguments}");
    run(&compose("up -d && compose exec -T library sh -c 'echo new >/settings.json'"), 0, "")?;
    run(&compose("up -d --force-recreate library && chown 999 settings.json"), 0, "")?;
    run("shoal deploy -y --adopt", 1, "settings.json has been changed")?;
    run(
        "sed -i 's|:/settings.json|&:rw|' compose.yaml; shoal deploy -y --adopt",
        1,
        "move it into",
    )?;
    run("sed -i 's|:rw|:ro|' compose.yaml; shoal deploy -y --adopt --timeout 25s", 0, "")?;

    let search = r"find / \( -path /proc -o -path /sys \) -prune -o -name diary -print | wc -l";
    run(&format!("shoal exec fetcher {search} | grep -x 0"), 0, "")?;
    let copies =
        "shoal exec library chown 999:998 /media/diary && shoal cp library:/media/diary . &&
        shoal cp diary fetcher:/inbox && shoal cp fetcher:/inbox/diary back && cmp diary back &&
        echo edited >edit && shoal cp edit fetcher:/inbox/diary";
    run(copies, 0, "")?;
    run("shoal exec library stat -c %u:%g /media/inbox/diary", 0, "999:998")?;

    run("shoal deploy -y --profile later", 0, "")?;
    run("shoal exec library sh -c 'echo live >/media/diary'", 0, "")?;
    run("shoal exec reader cat /all/notes /all/media/diary | xargs", 0, "text live")?;
    bed.done()
}
