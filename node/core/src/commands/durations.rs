//! Refuses durations in labels that a member before [`Feature::DurationSyntax`] cannot parse.

use membership::feature::Feature;
use shoal_model::io::command::CommandError;
use shoal_model::spec::ServiceSpec;
use shoal_model::units::parse_duration;

use crate::commands::require_feature;
use crate::view::View;

/// # Errors
/// Names the label and the members to upgrade.
pub(super) fn check_durations(view: &View, spec: &ServiceSpec) -> Result<(), CommandError> {
    let submitted = &spec.submitted;
    for (name, value) in submitted.labels.iter().chain(submitted.container().labels.iter()) {
        if needs_full_syntax(name, value.trim()) {
            let description = format!(
                "label {}: {value:?}, unlike a whole number of seconds such as 90s,",
                name.escape_debug()
            );
            require_feature(view, Feature::DurationSyntax, &description)?;
        }
    }
    Ok(())
}

/// Older members read one whole number with `s`, `m` or `h`, and in some labels a little more.
fn needs_full_syntax(name: &str, value: &str) -> bool {
    let duration = value.strip_prefix("sleep:").unwrap_or(value);
    let is_whole = |number: Option<&str>| number.is_some_and(|text| text.parse::<u64>().is_ok());
    let is_simple = is_whole(duration.strip_suffix(['s', 'm', 'h']).map(str::trim));
    let is_readable = match name.to_ascii_lowercase().split('.').collect::<Vec<_>>()[..] {
        ["shoal", "scale", "down-delay" | "calm" | "warmup"] | ["shoal", "canary", "watch"] => {
            is_simple
        }
        ["shoal", "probe", _, "delay" | "period" | "timeout"]
        | ["shoal", "sidecar", _, "probe", _, "delay" | "period" | "timeout"]
        | ["shoal", "hook", _]
        | ["shoal", "sidecar", _, "hook", _] => is_simple || is_whole(duration.strip_suffix("ms")),
        ["traefik", "http", "middlewares", _, "ratelimit", "period"] => {
            duration.chars().all(|ch| matches!(ch, '0'..='9' | 's' | 'm' | 'h'))
        }
        _ => true,
    };
    !is_readable && parse_duration(duration).is_ok()
}
