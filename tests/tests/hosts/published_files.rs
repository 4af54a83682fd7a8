//! A Compose file as its makers would publish it: a job that prepares a volume, a check that calls its own service, a configuration file
//! without `:ro`, `container_name`, and a program that names its data after the host.
#![expect(clippy::print_stdout, reason = "progress of a long test")]

use std::fs;

use anyhow::Result;
use tests::{Options, Testbed, secs};

use crate::deploy::run_in_project;

const COMPOSE: &str = r#"
name: shop
services:
  prepare:
    image: shoal/busybox:1
    command: chown 1000 /data
    volumes: ["data:/data"]
  queue:
    image: shoal/busybox:1
    container_name: shop-queue
    init: true
    user: "1000"
    command: sh -c 'mkdir -p /data/node@$$(hostname) && exec httpd -f -p 5000 -h /etc/app'
    volumes: ["data:/data", "./app.conf:/etc/app/app.conf"]
    healthcheck: { test: "wget -qO- http://queue:5000/app.conf", interval: 1s }
    depends_on: { prepare: { condition: service_completed_successfully } }
    deploy: { update_config: { monitor: 1s } }
    networks: [default, shared]
networks:
  shared: { name: shared, attachable: true }
volumes:
  data:
"#;
const ONE_NODE: &str = "shoal exec shop-queue sh -c 'ls -d /data/node@* | wc -l' | grep -x 1";

fn create_project(bed: &Testbed) -> Result<()> {
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    Ok(fs::write(directory.join("app.conf"), "setting")?)
}

#[test]
fn a_published_file_deploys_as_it_is_and_its_files_can_be_copied_from_any_host() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run =
        |host, script: &str, code, text| run_in_project(&bed, bed.host(host), script, code, text);
    run(0, "shoal deploy -y --timeout 60s", 0, "is taken for configuration")?;
    run(0, "shoal restart -y queue", 0, "")?;
    run(0, "shoal run queue wget -qO- http://queue:5000/app.conf", 0, "setting")?;
    for host in 0..2 {
        println!("through host {host}");
        run(host, ONE_NODE, 0, "")?;
        run(host, "shoal logs shop-queue", 0, "")?;
        let docker = format!("docker -H {}", bed.host(host).shoal_api().url());
        run(host, &format!("{docker} exec shop-queue cat /etc/app/app.conf"), 0, "setting")?;
        let copies = "rm -rf in out; mkdir -p in/sub; echo text >in/sub/a; ln -s sub/a in/link
            shoal exec -u 0 queue rm -rf /data/in /data/copy /data/sub /data/b
            shoal cp in shop-queue:/data && shoal cp in queue:/data/copy && shoal cp in/. queue:/data &&
            shoal cp in/sub/a queue:/data/b && shoal cp queue:/data out && shoal cp queue:/data/copy/. out/sub &&
            shoal cp queue:/data/b out/c && shoal cp queue:/data/b out/in &&
            cat out/in/link out/copy/sub/a out/sub/a out/sub/sub/a out/b out/c out/in/b | grep -c text";
        run(host, copies, 0, "7")?;
        run(host, "shoal exec queue stat -c owner=%u /data", 0, "owner=1000")?;
        let parents = "mkdir up; shoal cp queue:/data/in/sub/.. up/down && shoal cp in/sub/.. queue:/data/sub &&
            shoal cp queue:/data/sub/in/sub/.. up && cat up/down/sub/a up/in/sub/a | grep -c text; rm -r up";
        run(host, parents, 0, "2")?;
        run(host, "shoal cp queue:/data/b -", 2, "neither a file nor")?;
        run(host, "shoal cp queue:/data/none out", 1, "none")?;
        run(host, "shoal cp app.conf queue:/data/none/", 1, "no directory")?;
    }
    bed.done()
}

#[test]
fn an_adopted_service_keeps_its_host_name_and_the_plan_names_who_loses_its_network() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = bed.host(0).engine().url();
    run(&format!("export DOCKER_HOST={engine}; compose up -d --wait queue"), 0, "")?;
    let proxy = "run -d --name proxy --network shared shoal/busybox:1 sleep 1d";
    run(&format!("docker -H {engine} {proxy}"), 0, "")?;
    run("echo edited >>app.conf; shoal deploy -y --adopt", 1, "add :ro")?;
    run("sed -i 's|/etc/app/app.conf|&:ro|' compose.yaml", 0, "")?;
    run("shoal deploy -y --adopt --timeout 60s", 0, "stay on the local network shared")?;
    run("echo changed >app.conf; shoal deploy -y", 0, "")?;
    bed.wait_running("shop_queue", 1, secs(60))?;
    run(ONE_NODE, 0, "")?;
    bed.done()
}

#[test]
fn a_port_of_the_ingress_and_a_misnamed_import_are_refused() -> Result<()> {
    let flags = vec!["--http".into(), ":80".into()];
    let bed = Testbed::cluster_with(Options { flags, ..Options::current(1) })?;
    fs::create_dir_all(bed.directory().join("shop/data"))?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let write = |keys: &str| {
        let web =
            format!("image: shoal/busybox:1, command: sleep 1d, stop_signal: SIGKILL, {keys}");
        let file = format!("services: {{web: {{{web}}}}}\nvolumes: {{data: {{}}}}\n");
        fs::write(bed.directory().join("shop/compose.yaml"), file)
    };
    for port in ["80:3000", "127.0.0.1:80:3000"] {
        write(&format!("ports: ['{port}']"))?;
        run("shoal deploy -yd", 1, "NAME:3000")?;
    }
    let pin =
        format!("deploy: {{placement: {{constraints: [node.hostname=={}]}}}}", bed.host(0).name());
    write(&format!("volumes: ['./data:/data'], {pin}"))?;
    run("echo row >data/rows; shoal deploy -y && shoal service scale web=0", 0, "")?;
    write("volumes: ['data:/data']")?;
    run("tar -C data -c . | shoal volume import data; shoal deploy -y", 1, "is not copied")?;
    run("tar -C data -c . | shoal volume import shop_data && shoal deploy -y", 0, "")?;
    run("shoal exec web cat /data/rows", 0, "row")?;
    write(
        "volumes: ['data:/data'], ports: ['80:3000'], labels: {traefik.enable: 'true', traefik.http.routers.a.rule: 'Host(`a`)'}",
    )?;
    run("shoal deploy -yd", 0, "gets no connections on port 80")?;
    bed.done()
}
