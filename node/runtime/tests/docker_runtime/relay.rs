//! A relay in front of the real engine that can hang or disconnect, and that records requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use membership::id::{ClusterId, NodeId};
use shoal_model::io::runtime::RuntimeEvent;
use shoal_runtime::Owner;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use crate::harness::{Harness, SOCKET, random};

/// Forwards bytes to the engine. While hung, it still accepts connections but never responds.
pub(crate) struct Relay {
    dir: tempfile::TempDir,
    pub(crate) hung: watch::Sender<bool>,
    /// Canned response bodies that replace the engine's, by request line.
    pub(crate) overrides: Arc<Mutex<BTreeMap<String, String>>>,
    /// How long a request is held back, by request line.
    pub(crate) delays: Arc<Mutex<BTreeMap<String, Duration>>>,
    /// The client of this request is disconnected, and the engine gets the request when this is unset.
    pub(crate) postponed: watch::Sender<Option<&'static str>>,
    /// The first line of each request, as `POST /containers/create`, without version and query.
    requests: Arc<Mutex<Vec<String>>>,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl Relay {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut relay = Self {
            dir,
            hung: watch::Sender::new(false),
            overrides: Arc::default(),
            delays: Arc::default(),
            postponed: watch::Sender::new(None),
            requests: Arc::default(),
            task: None,
        };
        relay.open();
        relay
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.path().join("docker.sock")
    }

    pub(crate) fn open(&mut self) {
        let _ = std::fs::remove_file(self.socket());
        let listener = UnixListener::bind(self.socket()).unwrap();
        let (hung, requests) = (self.hung.subscribe(), self.requests.clone());
        let (overrides, delays) = (self.overrides.clone(), self.delays.clone());
        let postponed = self.postponed.subscribe();
        self.task = Some(tokio::spawn(async move {
            // Dropping the set aborts all connections.
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let overrides = overrides.lock().unwrap().clone();
                let delays = delays.lock().unwrap().clone();
                connections.spawn(relay(
                    client,
                    hung.clone(),
                    postponed.clone(),
                    requests.clone(),
                    overrides,
                    delays,
                ));
            }
        }));
    }

    /// Returns a runtime that uses this relay and has connected to the engine.
    pub(crate) async fn harness(&self) -> Harness {
        let owner = Owner { cluster: ClusterId(random()), node: NodeId(random()) };
        let mut harness = Harness::at(&self.socket(), owner);
        harness.event("engine", |event| matches!(event, RuntimeEvent::EngineBack { .. })).await;
        harness
    }

    /// Takes the requests since the last call, excluding heartbeats. Returns the number of container inspections and
    /// all other requests in order.
    pub(crate) fn take_requests(&self) -> (usize, Vec<String>) {
        let requests = std::mem::take(&mut *self.requests.lock().unwrap());
        let calls = requests.into_iter().filter(|request| !request.ends_with("/_ping"));
        let is_inspection = |call: &String| {
            call.starts_with("GET /containers/") && call.as_str() != "GET /containers/json"
        };
        let (inspections, others): (Vec<_>, _) = calls.partition(is_inspection);
        (inspections.len(), others)
    }

    /// Simulates a killed engine: connections break and new ones are refused.
    pub(crate) async fn close(&mut self) {
        let task = self.task.take().unwrap();
        task.abort();
        let _ = task.await;
    }
}

async fn relay(
    mut client: UnixStream,
    mut hung: watch::Receiver<bool>,
    mut postponed: watch::Receiver<Option<&'static str>>,
    requests: Arc<Mutex<Vec<String>>>,
    overrides: BTreeMap<String, String>,
    delays: BTreeMap<String, Duration>,
) {
    let resumed = |hung: &mut watch::Receiver<bool>| {
        let mut hung = hung.clone();
        async move { hung.wait_for(|hung| !*hung).await.is_ok() }
    };
    if !resumed(&mut hung).await {
        return;
    }
    let Ok(mut engine) = UnixStream::connect(SOCKET).await else { return };
    // The runtime opens a connection for each call.
    let mut head = [0u8; 4096];
    let Ok(read) = client.read(&mut head).await else { return };
    let call = request(&head[..read]);
    if let Some(delay) = delays.get(&call) {
        tokio::time::sleep(*delay).await;
    }
    if *postponed.borrow() == Some(call.as_str()) {
        let mut request = head[..read].to_vec();
        // A body is JSON.
        while !request.ends_with(b"}")
            && client.read_buf(&mut request).await.is_ok_and(|read| read > 0)
        {}
        drop(client);
        postponed.wait_for(Option::is_none).await.unwrap();
        engine.write_all(&request).await.unwrap();
        assert!(engine.read(&mut head).await.unwrap() > 0);
        return;
    }
    let canned = overrides.get(&call);
    requests.lock().unwrap().push(call);
    if let Some(body) = canned {
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        let _ = client.write_all(format!("{head}{body}").as_bytes()).await;
        return;
    }
    if engine.write_all(&head[..read]).await.is_err() {
        return;
    }
    let froze = tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut client, &mut engine) => false,
        _ = hung.wait_for(|hung| *hung) => true,
    };
    // A frozen engine's connections stay open and silent.
    if froze {
        resumed(&mut hung).await;
    }
}

/// Extracts a line such as `POST /containers/create` from an HTTP request head.
fn request(head: &[u8]) -> String {
    let text = String::from_utf8_lossy(head);
    let mut words = text.split_whitespace();
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let path = target.split('?').next().unwrap_or_default();
    let versioned = path.strip_prefix("/v").and_then(|rest| rest.split_once('/'));
    format!("{method} /{}", versioned.map_or(path.trim_start_matches('/'), |(_, rest)| rest))
}
