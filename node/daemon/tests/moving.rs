//! Runs two complete nodes in this process, one of which joins the other's cluster.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::Path;
use std::time::Duration;

use shoal_api::backend::Backend;
use shoal_daemon::{LocalNode, run};
use shoal_settings::{PartialSettings, Settings};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A generous timeout that is reached only on failure.
const TIMEOUT: Duration = Duration::from_secs(60);

fn settings(name: &str, dir: &Path) -> Settings {
    // The port was free a moment ago, and other tests are unlikely to take it.
    let port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let text = |text: String| Some(text);
    let flags = PartialSettings {
        name: text(name.to_owned()),
        listen: text(format!("127.0.0.1:{port}")),
        data_dir: text(dir.join(name).display().to_string()),
        api: text(format!("unix://{}/{name}.sock", dir.display())),
        runtime: text("process".to_owned()),
        profile: text("local".to_owned()),
        ..PartialSettings::default()
    };
    Settings::layered(flags, |_| None, None).unwrap()
}

/// Starts a node and calls `ready` as soon as it accepts commands.
fn start<T: Send + 'static>(
    settings: Settings,
    stop: &CancellationToken,
    ready: impl FnOnce(&LocalNode) -> T + Send + 'static,
) -> (mpsc::Receiver<T>, JoinHandle<()>) {
    let (sender, receiver) = mpsc::channel(1);
    let stop = stop.clone();
    let running = tokio::spawn(async move {
        let done =
            run(settings, stop, Box::new(move |node| sender.try_send(ready(node)).unwrap())).await;
        done.unwrap();
    });
    (receiver, running)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_can_join_a_cluster_right_after_starting() {
    let dir = tempfile::tempdir().unwrap();
    let stop = CancellationToken::new();
    let first_settings = settings("there", dir.path());
    let address = first_settings.advertise.to_string();
    let (mut first, first_runs) = start(first_settings, &stop, LocalNode::clone);
    let first = first.recv().await.unwrap();

    let token = first.token();
    let (mut joining, second_runs) = start(settings("here", dir.path()), &stop, move |node| {
        let node = node.clone();
        // The node is still writing its first records.
        tokio::spawn(async move { node.join(vec![address], &token, Default::default()).await })
    });
    let joined = joining.recv().await.unwrap();
    tokio::time::timeout(TIMEOUT, joined).await.unwrap().unwrap().unwrap();

    let both = async {
        while first.handles().core.members().await.len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, both)
        .await
        .expect("the second node joins the first node's cluster");
    stop.cancel();
    first_runs.await.unwrap();
    second_runs.await.unwrap();
}
