//! Commands whose host fails before they begin, or in the middle of a change.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::{fs, thread};

use serde_json::{Value, json};
use shoal_model::io::command::Command as CoreCommand;

use crate::deploy::{self, changes, checked};
use crate::harness::GAMMA;
use crate::laptop::Laptop;
use crate::real_node::{RealNode, wait_for};
use crate::run::{Server, words};

const ALPHA_ADDRESS: &str = "ssh://me@alpha:2222";
const USING_BETA: &str = "using ssh://me@beta:2222";

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_of_the_same_cluster_replaces_a_host_that_fails() {
    let (alpha, other) = (RealNode::new("alpha", ""), RealNode::new("other", ""));
    let (beta, home) = (alpha.add_member("beta"), tempfile::tempdir().unwrap());
    let laptop = Laptop::new(home.path());
    laptop.link("alpha", &alpha.path("api.sock"));
    laptop.link("beta", &beta.path("api.sock"));
    // This is all that shoal 0.5.0 has stored.
    fs::create_dir(laptop.path("shoal")).unwrap();
    fs::write(laptop.path("shoal/host"), format!("{ALPHA_ADDRESS}\n")).unwrap();
    laptop.expect("status", 0, "alpha at").await;

    for (file, code, text) in [("alpha.slow", 0, "alpha at"), ("alpha.denied", 4, "denied")] {
        fs::write(laptop.path(file), "").unwrap();
        laptop.expect("status", code, text).await;
        assert_eq!(laptop.logins(), [ALPHA_ADDRESS], "{file}");
        fs::remove_file(laptop.path(file)).unwrap();
    }

    fs::remove_file(laptop.path("alpha.sock")).unwrap();
    let status = laptop.expect("status", 0, USING_BETA).await;
    assert!(status.out.contains("beta at"), "{status:?}");
    let named = format!("--host {ALPHA_ADDRESS} status");
    for line in [named.as_str(), "doctor", "leave -d", "node drain self", "volume force-promote db"]
    {
        laptop.expect(line, 4, ALPHA_ADDRESS).await;
        assert_eq!(laptop.logins(), [ALPHA_ADDRESS], "{line}");
    }

    // Both hosts are reinstalled, one after the other.
    laptop.link("alpha", &other.path("api.sock"));
    laptop.expect("status", 0, USING_BETA).await;
    laptop.link("beta", &other.path("api.sock"));
    laptop.expect("status", 4, "ssh://me@beta:2222 belongs to another cluster").await;
    laptop.expect(&format!("login {ALPHA_ADDRESS}"), 0, "now use").await;
    laptop.expect("status", 0, "other at").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_follows_the_host_of_a_context_into_another_cluster() {
    let (alpha, other) = (RealNode::new("alpha", ""), RealNode::new("other", ""));
    let home = tempfile::tempdir().unwrap();
    let laptop = Laptop::new(home.path());
    let expect_refusals = async |lines: &[&str]| {
        laptop.link("alpha", &other.path("api.sock"));
        for line in lines {
            let line = format!("--context staging {line}");
            laptop.expect(&line, 4, "ssh://me@alpha:2222 belongs to another cluster").await;
        }
        laptop.link("alpha", &alpha.path("api.sock"));
        laptop.expect("--context staging status", 0, "alpha at").await;
    };
    let about_the_host = ["node drain self", "volume force-promote db", "leave -d"];
    laptop.link("alpha", &alpha.path("api.sock"));
    laptop.expect(&format!("login {ALPHA_ADDRESS} --context staging"), 0, "staging").await;
    expect_refusals(&["node ls", "node ls", "service ls"]).await;
    expect_refusals(&about_the_host).await;

    let beta = alpha.add_member("beta");
    laptop.link("beta", &beta.path("api.sock"));
    laptop.expect("--context staging node ls", 0, "beta").await;
    expect_refusals(&about_the_host).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_selected_context_for_the_tls_api_fails_over() {
    let mut alpha = RealNode::new("alpha", "");
    let (beta, home) = (alpha.add_member("beta"), tempfile::tempdir().unwrap());
    let laptop = Laptop::new(home.path());
    alpha.ok("namespace add shop");
    fs::write(laptop.path("invitation"), alpha.ok("user add ann --grant viewer:shop")).unwrap();
    let login = format!("login {} --invitation-file invitation", alpha.tls);
    laptop.expect(&login, 0, "logged in").await;
    laptop.expect("cluster use shoal", 0, "now use").await;
    // A node that has just started serves the TLS API only after it has asked its peers for revocations.
    let token = alpha.ok("user token ann");
    wait_for("beta to know the user", || beta.open(&token, "GET /_ping", "").0 == 200);

    alpha.kill();
    let output = laptop.expect("whoami", 0, &format!("using tcp://{}", beta.tls)).await;
    assert_eq!(output.out, "ann: viewer:shop\n");
}

/// Returns a laptop that reaches the server as `alpha`, and also as `gamma`. That host dies without a response to the first request
/// that contains `fatal`, which the cluster gets only if `is_passed_on`.
async fn serve_with_doomed_host(
    server: &Server,
    fatal: &'static str,
    is_passed_on: bool,
) -> Laptop {
    let laptop = Laptop::new(server.dir());
    laptop.link("alpha", &server.socket);
    let mut members = server.run(&words("node ls --format json")).await.json();
    for member in members.as_array_mut().unwrap() {
        member["is_me"] = json!(member["name"] == "gamma");
    }
    let members = members.to_string();
    let listener = UnixListener::bind(laptop.path("gamma.sock")).unwrap();
    let (node, socket) = (Arc::clone(&server.node), server.socket.clone());
    let runtime = tokio::runtime::Handle::current();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let mut client = BufReader::new(client);
            let Some((line, rest)) = read_request(&mut client) else { continue };
            let (is_fatal, mut response) = (line.contains(fatal), Vec::new());
            if line.starts_with("GET /shoal/v1/members ") {
                let length = members.len();
                write!(response, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{members}")
                    .unwrap();
            } else if !is_fatal || is_passed_on {
                let mut api = UnixStream::connect(&socket).unwrap();
                api.write_all(format!("{line}connection: close\r\n{rest}").as_bytes()).unwrap();
                api.read_to_end(&mut response).unwrap();
            }
            if is_fatal {
                break;
            }
            // A ping does not wait for the whole response.
            let _ = client.get_mut().write_all(&response);
        }
        drop(listener);
        let _context = runtime.enter();
        node.cluster().fail(&[GAMMA]);
    });
    laptop
}

/// Returns the first line of a request, and its headers with its body.
fn read_request(client: &mut impl BufRead) -> Option<(String, String)> {
    let (mut line, mut rest) = (String::new(), String::new());
    if client.read_line(&mut line).ok()? == 0 {
        return None;
    }
    while client.read_line(&mut rest).ok()? > 2 {}
    let length = rest.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    client.take(length.unwrap_or(0)).read_to_string(&mut rest).ok()?;
    Some((line, rest))
}

fn project(services: &[(&str, &str)]) -> Value {
    let mut project = json!({"name": "shop", "services": {}});
    for (key, image) in services {
        let mut service = checked(image);
        service["deploy"] = json!({"placement": {"constraints": ["node.hostname==alpha"]}});
        project["services"][*key] = service;
    }
    project
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_whose_host_dies_stores_each_change_once() {
    for (fatal, is_passed_on, report) in [
        ("/plan", false, "making a new plan"),
        ("/services/create", true, "has stored the change to shop_side"),
        ("&rollback=", true, "has stored the change to shop_web"),
        ("&rollback=", false, "sending it again"),
        ("POST /shoal/v1/stacks/shop/releases/", true, "using ssh://me@alpha"),
        ("POST /shoal/v1/stacks/shop/releases/", false, "using ssh://me@alpha"),
    ] {
        let server = Server::start().await;
        deploy::expect(&server, "deploy -y", &project(&[("web", "web:1")]), 0, "deployed").await;
        let before = changes(&server).len();
        let laptop = serve_with_doomed_host(&server, fatal, is_passed_on).await;
        let next = project(&[("web", "web:2"), ("side", "side:1")]);
        let command = deploy::command_without_host(&server, &next);
        let output = laptop.run_with(command, "--host ssh://me@gamma deploy -y").await;
        let has_report =
            [report, "deployed stack shop"].iter().all(|text| output.err.contains(text));
        assert!(output.code == 0 && has_report, "{fatal}, {is_passed_on}: {output:#?}");
        let sent = changes(&server).split_off(before);
        let creations = sent.iter().filter(|one| matches!(one, CoreCommand::CreateService { .. }));
        assert_eq!((sent.len(), creations.count()), (2, 1), "{fatal}, {is_passed_on}: {sent:?}");
        let history = server.run(&words("releases -p shop --format json")).await.json();
        assert_eq!(history["releases"][1]["state"], "succeeded", "{fatal}, {is_passed_on}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_with_an_unknown_result_is_not_repeated() {
    let server = Server::start().await;
    server.ok(&words("service create -d --name web x")).await;
    let before = changes(&server).len();
    let laptop = serve_with_doomed_host(&server, "/update", false).await;
    let line = "--host ssh://me@gamma service scale -d web=2";
    let output = laptop.expect(line, 1, "may or may not have been made").await;
    assert!(output.err.contains("using ssh://me@alpha"), "{output:?}");
    assert_eq!(changes(&server).len(), before);
}
