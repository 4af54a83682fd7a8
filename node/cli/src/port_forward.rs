//! `shoal port-forward`: listens on this machine's loopback address, and carries each connection to a replica through the API.

use std::net::Ipv4Addr;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::client::{Client, ClientError, url_encode};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{note, print_line};

/// The pause after a failed `accept`, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Each connection goes to a replica that is running at that time, so the forward outlasts a deploy and a failover. It ends if its ssh connection is lost for good.

Examples:
  shoal port-forward db 5432
  shoal port-forward db 15432:5432")]
pub(crate) struct PortForwardFlags {
    #[command(flatten)]
    stack: StackFlag,
    /// SERVICE, SERVICE.SLOT or SERVICE.HOST
    #[arg(value_name = "SERVICE")]
    replica: String,
    /// TCP ports of the container; LOCAL is the port at 127.0.0.1, and 0 picks a free one
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: Vec<(u16, u16)>,
}

fn parse_ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (if local.is_empty() { Ok(0) } else { local.parse() }, remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err("expected a port such as 5432, or LOCAL:PORT".to_owned()),
    }
}

pub(crate) async fn run(target: &Target, flags: &PortForwardFlags) -> Outcome {
    let (client, replica) =
        (&target.client, flags.stack.find_service(target, &flags.replica).await?);
    let path = format!("/shoal/v1/containers/{}", url_encode(&replica));
    let container = client.replica_container(&replica).await?;
    let (mut listeners, mut lines) = (Vec::new(), Vec::new());
    for (local, remote) in &flags.ports {
        let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, *local)).await;
        let (address, listener) = bound.and_then(|listener| Ok((listener.local_addr()?, listener))).map_err(|error| {
            Failure::failed(format!(
                "cannot listen on 127.0.0.1:{local}: {error}. Choose another port with LOCAL:{remote}"
            ))
        })?;
        lines.push(format!("{address} -> {replica}:{remote}"));
        listeners.push((listener, format!("{path}/connect?port={remote}")));
    }
    lines.iter().try_for_each(print_line)?;
    note(format!("The replica runs on {}. Press Ctrl-C to stop.", container.host));
    let accepting = listeners.iter().map(|(listener, path)| accept(client, listener, path));
    interrupt::run_until_stopped(async {
        tokio::select! {
            _ = join_all(accepting) => Ok(()),
            error = wait_for_disconnect(client, &path) => Err(error.into()),
        }
    })
    .await
}

/// No later connection would work without ssh, whereas a replica or a node may come back.
async fn wait_for_disconnect(client: &Client, path: &str) -> ClientError {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error @ ClientError::UnreachableSsh { .. }) = client.get(path).await {
            return error;
        }
    }
}

/// Never returns.
async fn accept(client: &Client, listener: &TcpListener, path: &str) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let (client, path) = (client.clone(), path.to_owned());
        tokio::spawn(async move {
            if let Err(error) = forward(&client, &path, stream).await {
                note(format!("warning: a connection has failed: {error}"));
            }
        });
    }
}

async fn forward(client: &Client, path: &str, mut local: TcpStream) -> Result<(), ClientError> {
    let mut remote = client.upgrade(path, &Value::Null).await?;
    // The program at either end reports a broken connection itself.
    let _ = local.set_nodelay(true);
    let _ = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_port_is_optional() {
        assert_eq!(
            ["80", "8080:80", ":80"].map(parse_ports),
            [Ok((80, 80)), Ok((8080, 80)), Ok((0, 80))]
        );
        assert!(
            ["0", "80:", "a", "0.0.0.0:80:80", "53/udp"]
                .map(parse_ports)
                .iter()
                .all(Result::is_err)
        );
    }
}
