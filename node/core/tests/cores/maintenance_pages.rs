//! The maintenance page of a stack: which routes get it, what it outlasts, and when it is refused.

use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::io::problem::texts;
use shoal_model::io::releases::{ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep};
use shoal_model::spec::schema::STACK_LABEL;

use crate::harness::{SERVICE, now};
use crate::host::Host;
use crate::routes::host_with_ingress;

fn show(stack: &str, message: &str) -> Command {
    Command::ShowMaintenancePage { stack: stack.to_owned(), message: message.to_owned() }
}

fn end(stack: &str) -> Command {
    Command::EndMaintenancePage { stack: stack.to_owned() }
}

/// A host whose service `web` belongs to the stack `shop`.
fn shop() -> Host {
    let mut host = host_with_ingress("docker");
    host.update(|spec| spec["Labels"][STACK_LABEL] = json!("shop"));
    host
}

fn create(host: &mut Host, name: &str, stack: &str) {
    let labels = json!({
        STACK_LABEL: stack,
        "traefik.enable": "true",
        "traefik.http.routers.b.rule": format!("Host(`{name}`)"),
        "traefik.http.services.b.loadbalancer.server.port": "80",
    });
    let task = json!({ "ContainerSpec": { "Image": "x" } });
    let spec = json!({ "Name": name, "Labels": labels, "TaskTemplate": task });
    host.command(Command::CreateService { spec, auth: None });
}

fn message_of(host: &Host, service: &str) -> Option<String> {
    let config = host.node.network_config();
    let routed = config.routes.iter().find(|routed| routed.name == service);
    routed
        .unwrap_or_else(|| panic!("{service} has no route: {:?}", host.replies))
        .maintenance
        .clone()
}

fn reply(host: &Host) -> &str {
    host.replies.last().expect("a command was answered")
}

#[test]
fn a_page_covers_its_stack_through_deploys_and_restarts_until_it_is_ended() {
    let mut host = shop();
    create(&mut host, "blog", "blog");
    host.command(show("shop", "soon"));
    assert_eq!(
        (message_of(&host, "web").as_deref(), message_of(&host, "blog")),
        (Some("soon"), None)
    );
    assert!(!texts(&host.node.warnings(now(host.at).wall)).concat().contains("maintenance"));

    let since = host.node.maintenance_pages()[0].since;
    host.command(show("shop", "later"));
    assert_eq!(host.node.maintenance_pages()[0].since, since);
    host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("y"));
    create(&mut host, "added", "shop");
    let mut host = host.restart();
    for service in ["web", "added"] {
        assert_eq!(message_of(&host, service).as_deref(), Some("later"));
    }

    host.command(end("shop"));
    assert!(message_of(&host, "web").is_none() && host.node.maintenance_pages().is_empty());
    host.command(end("shop"));
    assert_eq!(reply(&host), "done");
    assert!(host.warnings.concat().contains("had no maintenance page"), "{:?}", host.warnings);
}

#[test]
fn a_page_ends_with_its_stack_but_not_between_two_services_of_a_release() {
    let mut host = shop();
    host.command(show("shop", ""));
    assert_eq!(host.node.maintenance_pages().len(), 1);
    host.command(Command::RemoveService { id: SERVICE });
    assert!(host.node.maintenance_pages().is_empty());

    for has_successor in [true, false] {
        let mut host = shop();
        let release =
            |step| Command::Release(ReleaseChange { stack: "shop".to_owned(), id: 1, step });
        let (author, origin) = ("ann".to_owned(), "/shop".to_owned());
        host.command(show("shop", ""));
        host.command(release(ReleaseStep::Begin {
            after: 0,
            kind: ReleaseKind::Deploy,
            author,
            origin,
        }));
        host.command(Command::RemoveService { id: SERVICE });
        if has_successor {
            create(&mut host, "successor", "shop");
        }
        host.command(release(ReleaseStep::End { outcome: ReleaseOutcome::Succeeded }));
        assert_eq!(
            host.node.maintenance_pages().len(),
            usize::from(has_successor),
            "{:?}",
            host.replies
        );
    }
}

#[test]
fn a_page_that_visitors_would_not_get_is_refused() {
    let mut host = shop();
    for (command, expected) in [
        (show("shpo", ""), "stack shpo has no services"),
        (end("shpo"), "stack shpo has no services"),
        (show("shop", "a\nb"), "one line"),
        (show("shop", &"a".repeat(1_001)), "at most 1000 bytes"),
    ] {
        host.command(command);
        assert!(reply(&host).contains(expected), "{}", reply(&host));
    }
    host.update(|spec| spec["Labels"] = json!({ STACK_LABEL: "shop" }));
    host.command(show("shop", ""));
    assert!(reply(&host).contains("serves no HTTP route"), "{}", reply(&host));
    assert!(host.node.maintenance_pages().is_empty());
}
