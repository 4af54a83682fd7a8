//! The top-level help, which groups the commands by task, and the suggestions after a typo.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory, Error, FromArgMatches};

use crate::command_line::Cli;
use crate::layout;

/// Each heading with its commands. The others follow under "Other".
const GROUPS: [(&str, &str); 7] = [
    (
        "Every day",
        "deploy diff ps logs exec cp run restart port-forward rollback down status backup",
    ),
    ("Manage applications", "releases maintenance stack service jobs secret config network import"),
    ("Monitor and troubleshoot", "events top dashboard notify explain queue doctor conflicts"),
    ("Protect data", "volume restore"),
    ("Manage hosts", "node up join token address leave"),
    ("Control access", "login cluster whoami kubeconfig user namespace audit trust lock unlock"),
    ("Try things out", "demo plan simulate"),
];

/// The alternatives to the commands of Compose and `docker stack` that shoal lacks, and to a removed setting.
const EQUIVALENTS: [(&str, &str); 18] = [
    ("up", "`shoal up` starts a node; `shoal deploy` starts a Compose project"),
    (
        "build create watch",
        "`shoal deploy` builds and starts a project, and `shoal diff` shows what it would change",
    ),
    ("pull", "`shoal deploy --pull` resolves the tags again"),
    (
        "push publish",
        "`shoal deploy` builds on a host and copies the image to the others, without a registry",
    ),
    (
        "stop kill pause",
        "`shoal service scale STACK_SERVICE=0` stops a service, and `shoal down` removes the stack but keeps its data",
    ),
    (
        "start unpause",
        "`shoal deploy` starts the services of the file, and `shoal service scale STACK_SERVICE=1` starts one",
    ),
    ("scale", "use `shoal service scale STACK_SERVICE=N`, or change deploy.replicas in the file"),
    (
        "rm remove down",
        "`shoal down` removes a stack, and `shoal deploy --prune` the services that have left the file",
    ),
    ("ps", "use `shoal ps -p STACK`"),
    ("host", "`shoal node` manages the hosts"),
    ("ls", "`shoal stack ls` lists the stacks, and `shoal ps` the tasks"),
    (
        "images port services wait",
        "`shoal service ls` lists images, ports and replicas, and `shoal port-forward SERVICE PORT` reaches a port",
    ),
    ("export commit", "use `shoal cp`, or `shoal volume export`"),
    (
        "attach stats",
        "`shoal logs -f` follows the output, `shoal top` the usage, and `shoal exec` opens a shell",
    ),
    ("compose", "leave out `compose`, as in `shoal ps` and `shoal deploy`"),
    ("-p -f", "options follow the command, as in `shoal deploy -f FILE` and `shoal ps -p NAME`"),
    ("--hosts-calm", "rename it to --hosts-scale-down-delay"),
    ("volumes", "`shoal volume ls` lists the replicated volumes"),
];

/// The commands that may be suggested: running one by mistake stops, removes and replaces nothing. A new command is not
/// suggested until it is listed.
const HARMLESS: &str = "add address audit backup ca cluster completion config conflicts create dashboard demo diff doctor events exec explain \
    export help inspect jobs kubeconfig list login logs ls namespace network node notify plan port-forward ps \
    queue releases secret service show simulate stack status target token top trust user verify version volume whoami";
const DESTRUCTIVE_FLAGS: [&str; 2] = ["--force", "--rollback"];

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
    let matches = command.try_get_matches_from(&arguments);
    let parsed = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    parsed.unwrap_or_else(|error| add_equivalent(filter_suggestions(error), &arguments).exit())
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
            let label = format!("  {literal}{:<12}{literal:#} ", listed.get_name());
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

fn add_equivalent(mut error: Error, arguments: &[OsString]) -> Error {
    let is_any = |words: &[&str]| arguments.iter().any(|one| words.iter().any(|word| one == word));
    let typed = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    // The usage line names the command that has refused the word.
    let usage = typed(ContextKind::Usage);
    let parent =
        usage.split_whitespace().nth(2).filter(|word| word.starts_with(char::is_lowercase));
    let verb = match (parent, typed(ContextKind::InvalidSubcommand)) {
        (Some("up"), _) if is_any(&["-d", "--detach", "--build", "--wait"]) => "up".to_owned(),
        (Some("stack"), verb) if verb == "deploy" || verb == "up" => "create".to_owned(),
        (None | Some("up"), verb) if verb.is_empty() => typed(ContextKind::InvalidArg),
        (None | Some("stack"), verb) => verb,
        _ => return error,
    };
    let found = EQUIVALENTS.iter().find(|(verbs, _)| verbs.split(' ').any(|known| known == verb));
    if let Some((_, hint)) = found {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*hint).into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(line: &str) -> String {
        let arguments = Vec::from_iter(line.split(' ').map(OsString::from));
        let error = Cli::command().try_get_matches_from(&arguments).unwrap_err();
        add_equivalent(filter_suggestions(error), &arguments).to_string()
    }

    #[test]
    fn each_command_of_compose_exists_or_has_an_equivalent() {
        let verbs = "attach build commit config cp create down events exec export images kill logs ls pause port ps publish pull \
            push restart rm run scale start stats stop top unpause up version volumes wait watch";
        for verb in verbs.split_whitespace() {
            if Cli::command().find_subcommand(verb).is_none() {
                assert!(refusal(&format!("shoal {verb}")).contains("`shoal "), "{verb}");
            }
        }
        for line in
            ["shoal up -d", "shoal stack deploy -c a.yml a", "shoal compose up", "shoal -f a up"]
        {
            assert!(refusal(line).contains("`shoal deploy"), "{}", refusal(line));
        }
        assert!(refusal("shoal stack rm shop").contains("`shoal down`"));
        assert!(refusal("shoal stack ps shop").contains("`shoal ps -p"));
        assert!(!refusal("shoal node stop").contains("`shoal "));
    }

    #[test]
    #[cfg(feature = "node")]
    fn the_flag_of_a_removed_setting_is_refused_with_its_replacement() {
        for line in ["shoal up --hosts-calm 5m", "shoal up --hosts-calm=5m"] {
            assert!(refusal(line).contains("rename it to --hosts-scale"), "{}", refusal(line));
        }
    }

    #[test]
    fn each_ls_and_rm_has_its_long_name_but_does_not_show_it() {
        let mut pending = vec![Cli::command()];
        while let Some(command) = pending.pop() {
            let name = command.get_name();
            for (short, long) in [("ls", "list"), ("rm", "remove")] {
                assert_eq!(name == short, command.get_all_aliases().any(|alias| alias == long));
            }
            assert_eq!(command.get_visible_aliases().count(), 0, "{name}");
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn a_typo_is_never_answered_with_a_destructive_command() {
        for (line, destructive) in [
            ("shoal leaev", "leave"),
            ("shoal restor", "restore"),
            ("shoal dwon", "down"),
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
        let first_screen = Vec::from_iter(help.lines().take(24)).join("\n");
        assert!(GROUPS[0].1.split(' ').all(|name| first_screen.contains(&format!("\n  {name} "))));
        for command in Cli::command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{help}");
        }
    }
}
