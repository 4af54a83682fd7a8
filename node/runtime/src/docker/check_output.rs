//! Reports the result of a container's failing health check, from the engine's log or from an [eager check](super::eager_health).

use bollard::models::ContainerInspectResponse;
use membership::time::Wall;
use shoal_model::spec::logs::KEEP_LABEL;

use super::observe::engine_time;

/// With its exit code, this much output fits into a task's status.
const MAX_BYTES: usize = 160;

/// A check that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FailedCheck {
    pub(super) ended: Wall,
    pub(super) text: String,
}

/// Joins the reason of a failure and the end of the check's output to one line without control characters.
pub(super) fn describe(reason: &str, output: &str) -> String {
    let words = output.split(|character: char| character.is_whitespace() || character.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    let mut starts = line.char_indices().map(|(start, _)| start);
    match starts.find(|start| line.len() - start <= MAX_BYTES) {
        None => reason.to_owned(),
        Some(0) => format!("{reason}: {line}"),
        Some(start) => format!("{reason}: … {}", &line[start..]),
    }
}

/// The output of a task whose log is not to be saved is not reported either.
pub(super) fn may_show(inspected: &ContainerInspectResponse) -> bool {
    let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
    !labels.is_some_and(|labels| labels.contains_key(KEEP_LABEL))
}

/// The later of the two failures.
pub(super) fn latest(
    inspected: &ContainerInspectResponse,
    eager: Option<FailedCheck>,
) -> Option<String> {
    if !may_show(inspected) {
        return None;
    }
    let failures = last_of_engine(inspected).into_iter().chain(eager);
    failures.max_by_key(|check| check.ended).map(|check| check.text)
}

fn last_of_engine(inspected: &ContainerInspectResponse) -> Option<FailedCheck> {
    let result = inspected.state.as_ref()?.health.as_ref()?.log.as_ref()?.last()?;
    let reason = match result.exit_code? {
        0 => return None,
        ..0 => "no result".to_owned(),
        code => format!("exit code {code}"),
    };
    Some(FailedCheck {
        ended: result.end.as_deref().and_then(engine_time).unwrap_or_default(),
        text: describe(&reason, result.output.as_deref().unwrap_or_default()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_end_of_the_output_is_kept_as_one_line_of_text() {
        assert_eq!(describe("exit code 1", " \n"), "exit code 1");
        assert_eq!(describe("exit code 1", "a\r\n\u{1b}[2Jb\n"), "exit code 1: a [2Jb");
        let long = describe("exit code 1", &("é".repeat(500) + "!"));
        assert_eq!(long, format!("exit code 1: … {}!", "é".repeat(79)));
    }

    #[test]
    fn the_latest_failure_is_reported_unless_the_log_is_private() {
        let report = |code: i64, eager_ms: Option<u64>, labels: Value| {
            let result =
                json!({"End": "1970-01-01T00:00:05Z", "ExitCode": code, "Output": "no curl"});
            let container =
                json!({"Config": {"Labels": labels}, "State": {"Health": {"Log": [result]}}});
            let eager = eager_ms.map(|ms| FailedCheck { ended: Wall(ms), text: "eager".into() });
            latest(&serde_json::from_value(container).unwrap(), eager)
        };
        assert_eq!(report(127, Some(4_000), json!({})).unwrap(), "exit code 127: no curl");
        assert_eq!(report(127, Some(6_000), json!({})).unwrap(), "eager");
        assert_eq!(report(0, None, json!({})), None);
        assert_eq!(report(127, Some(6_000), json!({KEEP_LABEL: "0"})), None);
    }
}
