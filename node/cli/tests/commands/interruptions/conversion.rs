//! `shoal volume convert`, against cores that store its changes and stand-ins for the hosts' disks.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::nodes::Cores;
use super::proxy::{Exchange, Fault, Upstream};
use super::stand_ins::ok;
use super::{Run, check_signal, rows};
use crate::deploy;
use crate::run::words;

const CONSTRAINT: &str = "node.hostname notin (alpha,shoal-volume-convert)";

/// Each run finds a plain volume on alpha. The first update of the service converts the copy on beta, the second one moves the
/// service there, and the third one converts the copy on alpha.
pub(super) fn respond(request: &str, earlier: &[Exchange]) -> Option<Vec<u8>> {
    let updates = earlier.iter().filter(|exchange| exchange.request.contains("/update?")).count();
    let (writer, standby) = if updates < 2 { ("alpha", "beta") } else { ("beta", "alpha") };
    let usage = |host: &str, exists: bool| {
        let image = json!({"exists": exists, "available_bytes": 1_u64 << 40});
        let volume = json!({
            "has_files": true, "is_marked": true, "is_of_project": false, "containers": [], "image": image,
        });
        json!({"host": host, "usage": {"volumes": {"pg": volume}, "second_writers": []}})
    };
    Some(ok(&match request {
        "GET /shoal/v1/volumes" => json!([{
            "name": "pg", "host": writer, "owner": "db", "services": ["db"], "bytes": 1_u64 << 30,
            "size_bytes": (updates > 0).then_some(3_u64 << 30),
            "copies": [{"host": standby, "behind_ms": 5}],
        }]),
        "GET /shoal/v1/volume-usage?names=pg" => {
            json!([usage("alpha", updates > 2), usage("beta", updates > 0)])
        }
        _ => return None,
    }))
}

pub(super) async fn start_database() -> Cores {
    let cores = Cores::start(&[]).await;
    let create = "service create -d --name db --constraint node.hostname!=gamma --mount source=pg,target=/d,volume-label=shoal.copies=1 x:1";
    cores.0.ok(&words(create)).await;
    cores
}

pub(super) async fn run(cores: &Cores, line: &str, fault: Option<(usize, Fault)>) -> Run {
    let mut command = deploy::command_without_host(&cores.0, &Value::Null);
    command.args(words(line));
    Run::execute(command, cores.0.dir(), Upstream::Database(cores.0.socket.clone()), fault).await
}

/// The size and the constraints that the service has.
fn stored(cores: &Cores) -> (Value, Value) {
    let spec = cores.0.cluster().core().find_service("db").unwrap().spec;
    let constraints = &spec["TaskTemplate"]["Placement"]["Constraints"];
    (spec["Labels"]["shoal.copies.size"].clone(), constraints.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversion_leaves_no_constraint_at_any_signal_and_can_be_repeated() {
    let line = rows().find(|row| row.node == "database").unwrap().line;
    let converted = (json!("3g"), json!(["node.hostname!=gamma"]));
    let cores = start_database().await;
    let baseline = run(&cores, line, None).await;
    assert_eq!((baseline.code, &stored(&cores)), (0, &converted), "{}", baseline.describe());
    let has_moved =
        |exchange: &Exchange| String::from_utf8_lossy(&exchange.response).contains(CONSTRAINT);
    assert!(baseline.exchanges.iter().any(has_moved), "{}", baseline.describe());
    for index in 0..baseline.exchanges.len() {
        let cores = start_database().await;
        let interrupted = run(&cores, line, Some((index, Fault::Signal(Signal::SIGTERM)))).await;
        // The lease is renewed in the background, so the number of requests varies.
        if index < interrupted.exchanges.len() {
            assert_eq!(check_signal(line, index, &interrupted), None, "{}", interrupted.describe());
        }
        assert_eq!(stored(&cores).1, converted.1, "{}", interrupted.describe());
        let again = run(&cores, line, None).await;
        assert_eq!((again.code, &stored(&cores)), (0, &converted), "{}", again.describe());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversion_asks_first_and_removes_the_constraint_of_a_killed_run() {
    let cores = start_database().await;
    cores.0.ok(&["service", "update", "-d", "--constraint-add", CONSTRAINT, "db"]).await;
    let unconfirmed = run(&cores, "volume convert pg", None).await;
    assert!(
        unconfirmed.code == 1 && unconfirmed.err.contains("--yes"),
        "{}",
        unconfirmed.describe()
    );
    assert!(String::from_utf8_lossy(&unconfirmed.data).contains("an image of 3 GiB"));
    let refused = run(&cores, "volume convert -y --size 1g pg", None).await;
    assert!(refused.code == 1 && refused.err.contains("--constraint-rm"), "{}", refused.describe());
    assert_eq!(stored(&cores).0, Value::Null);
    let finished = run(&cores, "volume convert -y pg", None).await;
    assert_eq!(stored(&cores).1, json!(["node.hostname!=gamma"]), "{}", finished.describe());
    cores.0.ok(&words("service rollback -d db")).await;
    assert_eq!(stored(&cores).1, json!(["node.hostname!=gamma"]));
}
