//! Many concurrent actions.

use futures_util::StreamExt;
use serde_json::json;
use shoal_model::io::runtime::{ActionResult, RuntimeAction};
use shoal_runtime::Runtime;

use crate::harness::{FOLLOW_ALL, Harness, IMAGE, TIMEOUT, docker, task, task_of};
use membership::time::Millis;

/// Starts thirty containers that ignore the stop signal and stops them all at once. A start in the meantime must not
/// wait for their grace period.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_stops_do_not_delay_a_start() {
    const COUNT: usize = 30;
    let mut harness = Harness::new();
    let script = "trap 'echo signalled' TERM; echo ready; sleep 1d & while :; do wait; done";
    let container = json!({"Image": IMAGE, "Command": ["sh", "-c", script]});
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
    let mut logs =
        Vec::from_iter(tasks.iter().map(|task| harness.runtime.logs(task.task, FOLLOW_ALL)));
    let mut wait_all_print = async |line: &str| {
        for log in &mut logs {
            let frame = tokio::time::timeout(TIMEOUT, log.next()).await.expect(line);
            assert_eq!(frame.unwrap().unwrap().line, line.as_bytes());
        }
    };
    wait_all_print("ready\n").await;
    // Longer than the test, so no stop ends by itself.
    let grace = Millis(3_600_000);
    let stops = found.iter().map(|f| {
        let (task, container) = (f.task, f.container.clone());
        harness.act(RuntimeAction::Stop { task, container, grace, retain: false })
    });
    let stops = stops.collect::<Vec<_>>();
    wait_all_print("signalled\n").await;
    let quick = harness.start(&task(&["sleep", "1000"])).await;
    let mut kill = vec!["kill"];
    kill.extend(found.iter().map(|found| found.container.as_str()));
    docker(&kill);
    for id in stops {
        assert_eq!(harness.done(id).await, ActionResult::Stopped);
    }
    assert_eq!(harness.containers(), [quick.container]);
}
