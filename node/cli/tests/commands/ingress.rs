//! Request logs and maintenance pages on real nodes. Their services have no replica, so the ingress itself responds.

use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};

use crate::real_node::{RealNode, free_address, wait_for};

/// Starts a node with an ingress. Returns it with the address of that ingress, and with the flags that start it again.
fn start(name: &'static str, flags: &str) -> (RealNode, SocketAddr, String) {
    let http = TcpListener::bind((free_address().ip(), 0)).unwrap().local_addr().unwrap();
    let flags = format!("--http {http} {flags}");
    (RealNode::new(name, &flags), http, flags)
}

/// Creates the service `STACK_KEY`, with a route for the host `KEY.STACK.test`.
fn create(node: &RealNode, stack: &str, key: &str, is_logged: bool) {
    let name = format!("{stack}_{key}");
    node.ok(&format!(
        "service create --detach --name {name} --constraint node.labels.a==b --label com.docker.stack.namespace={stack} \
         --label traefik.enable=true --label traefik.http.routers.{name}.rule=Host(`{key}.{stack}.test`) \
         --label traefik.http.routers.{name}.observability.accesslogs={is_logged} \
         --label traefik.http.services.{name}.loadbalancer.server.port=80 {stack}/a"
    ));
}

fn get(http: SocketAddr, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(http).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").unwrap();
    std::io::read_to_string(stream).unwrap()
}

fn wait_for_response(http: SocketAddr, host: &str, text: &str) {
    wait_for(&format!("'{text}' from {host} at {http}"), || get(http, host, "/").contains(text));
}

#[test]
fn requests_are_read_from_all_hosts_in_order_and_followed_through_a_restart() {
    let (mut first, first_http, _) = start("first", "");
    fs::write(first.path("join.token"), first.ok("token")).unwrap();
    let join =
        format!("--join {} --token-file {}", first.gossip, first.path("join.token").display());
    let (mut second, second_http, flags) = start("second", &join);
    wait_for("both members", || first.ok("status").contains("2 of 2 members alive"));
    create(&first, "shop", "quiet", false);
    first.refuses("logs --requests -p shop", "no service of the stack has a request log");
    first.refuses("logs --requests shop_quiet", "observability.accesslogs=true");
    create(&first, "shop", "web", true);
    for http in [first_http, second_http] {
        wait_for_response(http, "web.shop.test", "no ready replica");
    }

    let read = || first.run("logs --requests -p shop");
    for (http, path) in [(second_http, "/one"), (first_http, "/two"), (second_http, "/three")] {
        get(http, "web.shop.test", &format!("{path}?key=hunter2"));
        wait_for(path, || read().out.contains(path));
    }
    let log = read();
    let expected = [("second", "/one"), ("first", "/two"), ("second", "/three")];
    let lines = Vec::from_iter(log.out.lines().filter(|line| line.contains("?key=")));
    assert!(log.code == 0 && lines.len() == expected.len(), "{log:?}");
    for (line, (host, path)) in lines.iter().zip(expected) {
        let text = format!("Z shop_web@{host} | ");
        let request = format!(" GET http://web.shop.test{path}?key=* 503 ");
        assert!(line.contains(&text) && line.contains(&request), "{log:?}");
    }
    assert_eq!(first.ok("logs --requests --tail 1 shop_web").lines().count(), 2);

    let (path, mut command) =
        (first.path("followed"), first.command("logs --requests -f shop_web"));
    let file = fs::File::options().create(true).append(true).open(&path).unwrap();
    // It ends with the node.
    let mut follower = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
    let followed = |text: &str| fs::read_to_string(&path).unwrap().matches(text).count();
    wait_for("the lines so far", || followed("/three") > 0);
    second.stop();
    wait_for("the report of the loss", || followed("the logs from second are incomplete") > 0);
    let partial = read();
    assert!(partial.code == 1 && partial.out.contains("/two"), "{partial:?}");
    second.start(&flags);
    wait_for_response(second_http, "web.shop.test", "no ready replica");
    get(second_http, "web.shop.test", "/four");
    wait_for("a request after the restart", || followed("/four") > 0);
    assert_eq!((followed("/two"), followed("/three")), (1, 1), "no line is printed twice");
    first.kill();
    follower.wait().unwrap();
}

#[test]
fn a_team_controls_only_its_own_page_and_reads_only_its_own_requests() {
    let (mut node, http, flags) = start("alpha", "");
    for stack in ["shop", "bank"] {
        node.ok(&format!("namespace add {stack} --allow process --allow domain=*.{stack}.test"));
        create(&node, stack, "web", true);
    }
    let (ann, eve) = (node.add_user("ann", "deployer:shop"), node.add_user("eve", "viewer:bank"));
    for (token, request, status) in [
        (&eve, "GET /shoal/v1/services/shop_web/requests?stdout=1", 404),
        (&eve, "GET /shoal/v1/services/bank_web/requests?stdout=1", 200),
        (&eve, "POST /shoal/v1/stacks/bank/maintenance", 403),
        (&ann, "POST /shoal/v1/stacks/bank/maintenance", 403),
        (&ann, "DELETE /shoal/v1/stacks/bank/maintenance", 403),
        (&ann, "POST /shoal/v1/stacks/shop/maintenance", 200),
    ] {
        let body = if request.starts_with("POST") { "{}" } else { "" };
        let response = node.request(token, request, body);
        assert_eq!(response.0, status, "{request}: {response:?}");
    }
    wait_for_response(http, "web.shop.test", "Down for maintenance");
    wait_for_response(http, "web.bank.test", "no ready replica");

    node.ok("maintenance on -p shop --message Stocktaking");
    assert!(node.ok("status").contains("stack shop shows its maintenance page"));
    let sees_page =
        |token: &str| node.request(token, "GET /shoal/v1/status", "").1.contains("Stocktaking");
    assert!(sees_page(&ann) && !sees_page(&eve));
    wait_for("the event", || {
        node.ok("events").contains("the maintenance page of stack shop was created")
    });

    node.kill();
    node.start(&flags);
    wait_for_response(http, "web.shop.test", "Stocktaking");
    node.ok("maintenance off -p shop");
    wait_for_response(http, "web.shop.test", "no ready replica");
    assert!(!node.ok("status").contains("maintenance page"));
}
