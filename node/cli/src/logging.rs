//! The node's log: turns the `--log` setting into a filter.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::escape;
use crate::exit::{Failure, Outcome};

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
    EnvFilter::try_new(with_quiet_libraries(directives)).map_err(|error| {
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
    use super::*;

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
