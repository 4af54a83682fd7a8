//! The top-level help, which groups the commands by task, and the suggestions after a typo.

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory, Error, FromArgMatches};

use crate::command_line::Cli;
use crate::layout;

/// Each heading with its commands. The others follow under "Other".
const GROUPS: [(&str, &str); 6] = [
    (
        "Run applications",
        "deploy diff releases rollback service stack logs exec jobs network config import",
    ),
    (
        "Monitor and troubleshoot",
        "status events top dashboard notify explain queue doctor conflicts",
    ),
    ("Protect data", "volume backup restore"),
    ("Manage hosts", "up join token host node address leave"),
    ("Control access", "login whoami kubeconfig user namespace audit trust lock unlock"),
    ("Try things out", "demo plan simulate"),
];

/// The commands that may be suggested: running one by mistake stops, removes and replaces nothing. A new command is not
/// suggested until it is listed.
const HARMLESS: &str = "add address audit backup ca completion config conflicts create dashboard demo diff doctor events exec explain \
    export help host inspect jobs kubeconfig list login logs ls namespace network node notify plan ps queue releases \
    service show simulate stack status target token top trust user verify version volume whoami";
const DESTRUCTIVE_FLAGS: [&str; 3] = ["--force", "--revoke", "--rollback"];

/// The width at which clap wraps the rest of the help.
const MAX_WIDTH: usize = 100;

/// Parses the process's arguments. On invalid usage, prints the error and exits with code 2.
pub(crate) fn parse_arguments() -> Cli {
    let width = terminal_size::terminal_size().map_or(MAX_WIDTH, |(width, _)| width.0.into());
    let mut arguments = Vec::from_iter(std::env::args_os());
    // Only the simulator knows its commands.
    if matches!(&arguments[..], [_, first, second, ..] if first == "help" && second == "simulate") {
        arguments.swap(1, 2);
    }
    let command = group_commands(Cli::command(), width.min(MAX_WIDTH));
    let matches = command.try_get_matches_from(arguments);
    let parsed = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    parsed.unwrap_or_else(|error| filter_suggestions(error).exit())
}

fn group_commands(command: Command, width: usize) -> Command {
    let (header, literal) =
        (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let names = command.get_subcommands().map(Command::get_name);
    let is_grouped =
        |name: &str| GROUPS.iter().any(|(_, group)| group.split(' ').any(|known| known == name));
    let others = Vec::from_iter(names.filter(|name| !is_grouped(name))).join(" ");
    let mut lines = vec!["{about-with-newline}\n{usage-heading} {usage}".to_owned()];
    for (title, names) in GROUPS.into_iter().chain([("Other", others.as_str())]) {
        lines.push(format!("\n{header}{title}:{header:#}"));
        for listed in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let label = format!("  {literal}{:<11}{literal:#} ", listed.get_name());
            let about = listed.get_about().map(ToString::to_string).unwrap_or_default();
            lines.extend(layout::wrap(&format!("{label}{about}"), width, layout::measure(&label)));
        }
    }
    lines.push(format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}"));
    command.help_template(lines.join("\n"))
}

fn filter_suggestions(mut error: Error) -> Error {
    // clap lists the most similar name last.
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand)
        && let Some(nearest) = names.pop()
        && HARMLESS.split(' ').any(|harmless| harmless == nearest)
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(nearest));
    }
    let flag = error.get(ContextKind::SuggestedArg).map(ToString::to_string);
    if flag.is_some_and(|flag| DESTRUCTIVE_FLAGS.contains(&flag.as_str())) {
        error.remove(ContextKind::SuggestedArg);
        // The usage line repeats the suggestion.
        error.remove(ContextKind::Usage);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(line: &str) -> String {
        filter_suggestions(Cli::command().try_get_matches_from(line.split(' ')).unwrap_err())
            .to_string()
    }

    #[test]
    fn a_typo_is_never_answered_with_a_destructive_command() {
        for (line, destructive) in [
            ("shoal leaev", "leave"),
            ("shoal restart", "restore"),
            ("shoal service remote", "remove"),
            ("shoal service rollbak", "rollback"),
            ("shoal node train", "drain"),
            ("shoal node rm --forse h1", "--force"),
        ] {
            let unfiltered = Cli::command().try_get_matches_from(line.split(' ')).unwrap_err();
            assert!(unfiltered.to_string().contains(destructive), "{unfiltered}");
            assert!(!refusal(line).contains(destructive), "{}", refusal(line));
        }
        assert!(refusal("shoal stauts").contains("'status'"));
    }

    #[test]
    fn the_help_lists_each_command_once_within_the_width() {
        let help = group_commands(Cli::command(), 80).term_width(80).render_help().to_string();
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        for command in Cli::command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{help}");
        }
    }
}
