//! Many concurrent actions.

use std::time::Instant;

use serde_json::json;
use shoal_model::io::runtime::{ActionResult, RuntimeAction};

use crate::harness::{Harness, IMAGE, task, task_of};
use membership::time::Millis;

/// Starts thirty containers that ignore the stop signal and stops them all at once. A start in the meantime must not
/// wait for their grace period.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_stops_do_not_delay_a_start() {
    const COUNT: usize = 30;
    let mut harness = Harness::new();
    // PID 1 without a handler ignores SIGTERM, so each stop takes the full grace period.
    let container = json!({"Image": IMAGE, "Command": ["sleep", "1000"]});
    // A busy engine needs much of a grace period to remove this many network namespaces.
    let template = json!({"ContainerSpec": container, "Networks": [{"Target": "host"}]});
    let tasks = (0..COUNT).map(|_| task_of(template.clone())).collect::<Vec<_>>();
    let starts = tasks.iter().map(|t| harness.act(RuntimeAction::Start(Box::new(t.clone()))));
    let starts = starts.collect::<Vec<_>>();
    let mut found = Vec::new();
    for id in starts {
        match harness.done(id).await {
            ActionResult::Started(one) => found.push(one),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(harness.list().await.len(), COUNT);
    let grace = Millis(20_000);
    let stops = found.iter().map(|f| {
        let (task, container) = (f.task, f.container.clone());
        harness.act(RuntimeAction::Stop { task, container, grace, retain: false })
    });
    let stops = stops.collect::<Vec<_>>();
    let started = Instant::now();
    let quick = harness.start(&task(&["sleep", "1000"])).await;
    assert!(started.elapsed().as_millis() < u128::from(grace.0), "waited {:?}", started.elapsed());
    for id in stops {
        assert_eq!(harness.done(id).await, ActionResult::Stopped);
    }
    // The stops run concurrently, not one grace period after another.
    assert!(
        started.elapsed().as_millis() < 2 * u128::from(grace.0),
        "took {:?}",
        started.elapsed()
    );
    assert_eq!(harness.containers(), [quick.container]);
}
