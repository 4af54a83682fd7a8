//! Shows the public ports of Compose projects that await a confirmation, and confirms them. Only the hosts and ports that were
//! shown are sent, so a host that joins in between stays closed.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};

use serde_json::json;
use shoal_model::spec::public_ports;
use shoal_wire::v1::{ClosedPorts, PortConfirmation};

use crate::client::{Client, url_encode};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, print_line};
use crate::{escape, prompt};

const LIST_PATH: &str = "/shoal/v1/closed-ports";

/// Names the hosts, and then the ports.
pub(crate) fn describe(closed: &ClosedPorts) -> String {
    let hosts = BTreeSet::from_iter(closed.hosts.values().map(String::as_str));
    let (hosts, ports) = (Vec::from_iter(hosts).join(", "), public_ports::list(&closed.ports));
    escape::line(&format!("on {hosts}: {ports}"))
}

pub(crate) async fn confirm(client: &Client, stack: &str, request: &PortConfirmation) -> Outcome {
    let path = format!("/shoal/v1/stacks/{}/ports", url_encode(stack));
    client.post(&path, &json!(request)).await?;
    Ok(())
}

pub(crate) async fn confirm_all(client: &Client, listed: &[ClosedPorts]) -> Outcome {
    for ClosedPorts { stack, ports, hosts } in listed {
        let request =
            PortConfirmation { ports: ports.clone(), hosts: hosts.keys().cloned().collect() };
        confirm(client, stack, &request).await?;
    }
    Ok(())
}

/// The last step of `shoal node add`, for the members with these ids. Leaving the ports closed is no failure.
pub(crate) async fn offer(client: &Client, hosts: &[String], is_confirmed: bool) -> Outcome {
    let explain = |failure: Failure| {
        failure.with_state(
            "The hosts were added, but ports may still be closed there: run the same command again",
        )
    };
    let mut closed: Vec<ClosedPorts> = match client.get_as(LIST_PATH).await {
        Err(error) if crate::previous::lacks_route(&error) => return Ok(()),
        response => response.map_err(|error| explain(error.into()))?,
    };
    closed.iter_mut().for_each(|entry| entry.hosts.retain(|id, _| hosts.contains(id)));
    closed.retain(|entry| !entry.hosts.is_empty());
    if closed.is_empty() {
        return Ok(());
    }
    for entry in &closed {
        print_line(format!("stack {} publishes {}", escape::line(&entry.stack), describe(entry)))?;
    }
    if is_confirmed || is_accepted(client).await? {
        confirm_all(client, &closed).await.map_err(explain)?;
        return print_line("these ports are now open to other machines");
    }
    note(
        "warning: these ports are open only on loopback there, until you repeat this command with --yes or deploy their stack. To keep a port closed, give it an address in the Compose file, such as 127.0.0.1:",
    );
    Ok(())
}

/// Follows a command that opens no port on a new host. The status says the same, so an error is ignored.
pub(crate) async fn warn_of_closed(client: &Client, stack: Option<&str>) {
    let closed: Vec<ClosedPorts> = client.get_as(LIST_PATH).await.unwrap_or_default();
    for entry in closed.iter().filter(|entry| stack.is_none_or(|stack| stack == entry.stack)) {
        note(format!(
            "warning: until its next `shoal deploy`, stack {} has these ports only on loopback {}",
            escape::line(&entry.stack),
            describe(entry)
        ));
    }
}

async fn is_accepted(client: &Client) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    let question = "Open these ports to every machine that can reach those hosts?";
    match prompt::ask(client, question, "the hosts were added, and the ports stay closed").await {
        Err(failure) if failure.code == Code::Interrupted => Err(failure),
        answer => Ok(answer.is_ok()),
    }
}
