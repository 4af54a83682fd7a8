//! The tasks of a namespace reach neither the hosts' own ports, nor a metadata service, nor another team's tasks.
//!
//! Every server here is a mock inside the testbed, whose hosts have no route to the outside.

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, holds_for, require, secs, wait_for, wait_for_text, words};

use crate::isolation::{Task, start};

/// An address in the link-local range that no cloud uses. The second host has it.
const METADATA: &str = "169.254.77.77";
/// The port of a mock on all addresses of both hosts.
const MOCK: u16 = 7000;
const METRICS: u16 = 9646;
const HTTP: u16 = 8000;
const ROUTE: &str = "--label traefik.enable=true --label traefik.http.routers.blog.rule=Host(`blog.example`) \
    --label traefik.http.services.blog.loadbalancer.server.port=80";

type Target<'a> = (&'a str, u16);

#[test]
fn tasks_of_a_namespace_reach_only_what_it_allows() -> Result<()> {
    let flags = vec![format!("--http=0.0.0.0:{HTTP}"), format!("--metrics=0.0.0.0:{METRICS}")];
    let bed = Testbed::cluster_with(Options { flags, ..Options::hosts(2) })?;
    start_mocks(&bed)?;
    let admin = |line: &str| bed.host(0).shoal_with(&words(line, &[]));
    let (here, there) = (bed.host(0).address(), bed.host(1).address());
    admin("namespace add blog --ports 9000-9999 --domain blog.example")?;
    no_task_starts_before_its_rules(&bed)?;
    admin("namespace add shop --ports 8001-8099 --allow unconfined")?;
    admin("network create shop_net")?;
    let blog_plain = start(&bed, "blog_plain", 0, "--publish mode=host,published=9001,target=80")?;
    // A port that no task holds stays closed.
    let unused = format!("mode=host,published={METRICS},target=80");
    bed.host(0).docker_by_shoal_with(&words(
        "service create --detach --no-resolve-image --name blog_none --replicas 0 --publish {} {}",
        &[&unused, BUSYBOX],
    ))?;
    let routed = start(&bed, "blog_routed", 1, ROUTE)?.address("ingress")?;
    let far = start(&bed, "shop_far", 1, "--network shop_net --publish 8002:80")?;
    let web = start(&bed, "shop_web", 0, "--network shop_net --publish 8001:80")?;
    start(&bed, "shop_early", 0, "")?;

    let gateway = |task: &Task| task.inspect("{{index .HostConfig.Dns 0}}");
    let (near_gateway, far_gateway) = (gateway(&web)?, gateway(&far)?);
    let on_hosts = [(here, MOCK), (there, MOCK), (near_gateway.as_str(), MOCK), (METADATA, MOCK)];
    let private =
        [(near_gateway.as_str(), METRICS), (far_gateway.as_str(), METRICS), (routed.as_str(), 80)];
    let all = [&on_hosts[..], &private].concat();
    wait_open(&web, &all, all.len())?;

    admin("namespace update shop --deny unconfined")?;
    wait_open(&web, &all, 0)?;
    let plain = start(&bed, "shop_plain", 0, "")?;
    let neighbour =
        blog_plain.inspect("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}")?;
    let open = open_targets(&plain, &[&all[..], &[(neighbour.as_str(), 5432)]].concat())?;
    ensure!(open.is_empty(), "a task without a network reaches {open:?}");
    let public = [(here, 8002), (there, 8001), (here, 9001), (here, HTTP), (there, HTTP)];
    for task in [&web, &plain] {
        wait_open(task, &public, public.len())?;
        ensure!(!task.run("cat /proc/net/if_inet6; true")?.contains("eth"), "IPv6 is not filtered");
    }
    wait_for("a name and a virtual IP", secs(60), || web.fetch("shop_far", 5432))?;
    wait_for("a route", secs(60), || {
        web.run(&format!("timeout 5 wget -qO- --header 'Host: blog.example' http://{here}:{HTTP}/"))
    })?;

    admin(&format!("namespace update shop --allow host-ports={MOCK} --allow metadata"))?;
    wait_open(&web, &on_hosts, on_hosts.len())?;
    wait_open(&plain, &on_hosts, on_hosts.len())?;
    let open = [open_targets(&web, &private)?, open_targets(&blog_plain, &on_hosts)?].concat();
    ensure!(open.is_empty(), "the allowances have also opened {open:?}");
    wait_for_text("shop_early has a task on the engine's default bridge", secs(90), || {
        admin("status")
    })?;
    bed.done()
}

fn start_mocks(bed: &Testbed) -> Result<()> {
    for host in bed.hosts() {
        let routes = host.tool(&["ip", "-4", "route"])?;
        ensure!(
            !routes.contains("via") && !routes.contains("default"),
            "a route may leave the testbed: {routes}"
        );
        let port = MOCK.to_string();
        host.docker_with(&words(
            "run --detach --network host {} httpd -f -p {} -h /www",
            &[BUSYBOX, &port],
        ))?;
    }
    bed.host(1).tool(&["ip", "address", "add", METADATA, "dev", "lo"])?;
    bed.host(0).tool(&["ip", "route", "add", METADATA, "via", bed.host(1).address()]).map(drop)
}

/// While the first host cannot load rules, not even an init container starts.
fn no_task_starts_before_its_rules(bed: &Testbed) -> Result<()> {
    let host = bed.host(0);
    // The mount is visible only on this host.
    host.tool(&[
        "sh",
        "-c",
        "cp $(command -v nft) /run; mount --bind /bin/false $(command -v nft)",
    ])?;
    host.tool(&["/run/nft", "flush chain ip shoal confine"])?;
    wait_for_text("confined namespaces cannot start", secs(60), || host.shoal(["status"]))?;
    host.docker_by_shoal_with(&words(
        "service create --detach --no-resolve-image --name blog_first --constraint node.hostname==h0 \
         --container-label shoal.init.first.command=true {} sh -c {}",
        &[BUSYBOX, "echo started; exec sleep 1d"],
    ))?;
    let states =
        || host.docker(["ps", "--all", "--filter", "name=blog_first", "--format", "{{.State}}"]);
    wait_for_text("created", secs(60), states)?;
    holds_for("no container starts", secs(2), || {
        let states = states()?;
        require(states.lines().all(|state| state == "created"), states)
    })?;
    host.tool(&["sh", "-c", "umount --lazy $(command -v nft)"])?;
    wait_for_text("started", secs(90), || host.docker_by_shoal(["service", "logs", "blog_first"]))?;
    Ok(())
}

/// The targets that answer an HTTP request of the task, with any status.
fn open_targets(task: &Task, targets: &[Target]) -> Result<Vec<String>> {
    let requests = targets.iter().map(|(address, port)| {
        format!("timeout 2 wget -S -O /dev/null http://{address}:{port}/ 2>&1 | grep -q HTTP/ && echo {address}:{port} &")
    });
    let script = Vec::from_iter(requests).join("\n") + "\nwait";
    Ok(task.run(&script)?.lines().map(str::to_owned).collect())
}

fn wait_open(task: &Task, targets: &[Target], expected: usize) -> Result<()> {
    wait_for(&format!("{expected} of {targets:?} to be open"), secs(60), || {
        let open = open_targets(task, targets)?;
        require(open.len() == expected, format!("{open:?}"))
    })
}
