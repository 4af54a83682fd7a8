//! The node's log: turns the `--log` setting into a filter.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::escape;
use crate::exit::{Failure, Outcome};

/// The log targets of 0.4.0, each with its current name.
const RELEASED_TARGETS: &[(&str, &str)] = &[
    ("copies", "shoal_volume_sync"),
    ("daemon::acme", "shoal_daemon::acme"),
    ("daemon::api", "shoal_api"),
    ("daemon::audit", "shoal_api::audit"),
    ("daemon::daemon", "shoal_daemon"),
    ("daemon::docker_client", "shoal_engine"),
    ("daemon::generic", "shoal_engine::generic"),
    ("daemon::hosts", "shoal_daemon::hosts"),
    ("daemon::images", "shoal_images"),
    ("daemon::metrics", "shoal_metrics"),
    ("daemon::network", "shoal_network"),
    ("daemon::problems", "shoal_system::problems"),
    ("daemon::runtime", "shoal_runtime"),
    ("daemon::store", "shoal_store"),
    ("daemon::volume_admin", "shoal_volumes::admin"),
    ("daemon::volumes", "shoal_volumes"),
];

/// Adds a directive with the current name for each released target that a directive covers.
fn with_current_targets(directives: &str) -> String {
    let mut targeted: Vec<(&str, &str)> = directives
        .split(',')
        .filter_map(|directive| Some(directive.split_at(directive.find(['[', '='])?)))
        .map(|(target, level)| (target.trim(), level))
        .filter(|(target, _)| !target.is_empty())
        .collect();
    // Of two directives for one target the later wins, so the more specific must come last.
    targeted.sort_by_key(|(target, _)| target.len());
    let mut all = Vec::new();
    for (target, level) in targeted {
        for (released, current) in RELEASED_TARGETS {
            if let Some(module) = target.strip_prefix(released) {
                all.push(format!("{current}{module}{level}"));
            } else if released.starts_with(target) {
                all.push(format!("{current}{level}"));
            }
        }
    }
    all.push(directives.to_owned());
    all.join(",")
}

/// Libraries that log routine events at `info` or `warn`: every full transfer of gossip state, every DNS query, and
/// packets to an address without a route, such as a private one at another site.
const VERBOSE_LIBRARIES: [&str; 3] = ["chitchat", "hickory", "quinn_udp"];

/// Limits those libraries to errors, unless the directives name them or ask for `debug`.
fn with_quiet_libraries(directives: &str) -> String {
    let is_ordinary = |level: &str| matches!(&*level.trim().to_lowercase(), "info" | "warn");
    let is_ordinary = directives.split(',').any(is_ordinary);
    let quiet = VERBOSE_LIBRARIES.iter().filter(|name| is_ordinary && !directives.contains(**name));
    quiet.fold(directives.to_owned(), |all, name| format!("{all},{name}=error"))
}

fn parse_filter(directives: &str) -> Result<EnvFilter, Failure> {
    EnvFilter::try_new(with_current_targets(&with_quiet_libraries(directives))).map_err(|error| {
        Failure::usage(format!("log = '{directives}': {error}. Valid: error, warn, info, debug, trace, or directives such as info,gossip=debug"))
    })
}

pub(crate) fn log_to_stderr(directives: &str) -> Outcome {
    tracing_subscriber::fmt()
        .with_env_filter(parse_filter(directives)?)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .fmt_fields(LogFields)
        .init();
    Ok(())
}

/// Formats the message and fields of a log event as usual, on one line.
pub(crate) struct LogFields;

impl<'w> FormatFields<'w> for LogFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    #[test]
    fn released_targets_select_the_modules_that_moved() {
        for (directives, expected) in [
            ("info", [false, false, false]),
            ("info,daemon=debug", [true, true, false]),
            ("daemon::volumes=debug,daemon=warn", [true, false, false]),
            ("daemon::api::tls=debug,copies=debug", [false, true, true]),
            ("shoal_api=off,daemon=debug", [true, false, false]),
        ] {
            let log = tracing_subscriber::fmt().with_env_filter(parse_filter(directives).unwrap());
            let _guard = tracing::subscriber::set_default(log.finish());
            let found = [
                enabled!(target: "shoal_volumes::leases", Level::DEBUG),
                enabled!(target: "shoal_api::tls", Level::DEBUG),
                enabled!(target: "shoal_volume_sync::freezer", Level::DEBUG),
            ];
            assert_eq!(found, expected, "{directives}");
        }
    }

    #[test]
    fn libraries_are_quiet_unless_enabled_explicitly() {
        assert_eq!(
            with_quiet_libraries("info"),
            "info,chitchat=error,hickory=error,quinn_udp=error"
        );
        assert_eq!(
            with_quiet_libraries("warn,chitchat=info"),
            "warn,chitchat=info,hickory=error,quinn_udp=error"
        );
        assert_eq!(with_quiet_libraries("debug"), "debug");
        assert_eq!(with_quiet_libraries("off"), "off");
    }
}
