//! The load that a replica reports itself: a line `shoal.load=NUMBER` in the output of its latest health check.
//!
//! The engine already runs that command inside the container and keeps its output, so no port or file has to be shared.

use hyper::Method;
use serde_json::Value;
use shoal_engine::DockerClient;

const PREFIX: &str = "shoal.load=";
/// Larger values are clamped to this, so that sums over all replicas cannot overflow.
const MAX_LOAD: f64 = 1e7;

/// The container's reported load, in thousandths.
pub(super) async fn load_of(engine: &DockerClient, container: &str) -> Option<u64> {
    let path = format!("/containers/{container}/json");
    parse(&engine.json(Method::GET, &path, None).await.ok()?.1)
}

fn parse(container: &Value) -> Option<u64> {
    let output = container["State"]["Health"]["Log"].as_array()?.last()?["Output"].as_str()?;
    let text = output.lines().rev().find_map(|line| line.trim().strip_prefix(PREFIX))?;
    let load = text.trim().parse::<f64>().ok().filter(|load| load.is_finite() && *load >= 0.0)?;
    Some((load.min(MAX_LOAD) * 1e3).round() as u64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_number_in_the_latest_check_counts() {
        let of = |output: &str| {
            let log = json!([{ "Output": "shoal.load=9" }, { "Output": output }]);
            parse(&json!({ "State": { "Health": { "Log": log } } }))
        };
        assert_eq!(of("PONG\r\nshoal.load= 2.5\r\n"), Some(2_500));
        assert_eq!(of("shoal.load=1e30"), Some(10_000_000_000));
        for output in ["", "shoal.load=", "shoal.load=-1", "shoal.load=NaN", "shoal.load=many"] {
            assert_eq!(of(output), None, "{output}");
        }
    }
}
