//! Generates the page with the index of the commands, and with the usage and the options of each.

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{assert_current, one_line, table_with_columns, visible_subcommands};
use crate::command_line::Cli;

const INTRODUCTION: &str = "
`shoal COMMAND --help` prints the same descriptions. [Commands](cli.md) explains how a command chooses its cluster.
";

/// Escapes the characters that Markdown would take for HTML or for emphasis, except in code spans.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

/// Returns all commands below `command`, each followed by its subcommands, with paths such as `target add`.
pub(super) fn descendants(command: &Command) -> Vec<(String, &Command)> {
    let mut all = Vec::new();
    for subcommand in visible_subcommands(command) {
        let name = subcommand.get_name();
        all.push((name.to_owned(), subcommand));
        let below = descendants(subcommand);
        all.extend(below.into_iter().map(|(path, inner)| (format!("{name} {path}"), inner)));
    }
    all
}

fn render_index(shoal: &Command) -> String {
    let link = |text: &str, path: &str| format!("[`{text}`](#shoal-{})", path.replace(' ', "-"));
    let rows = visible_subcommands(shoal).map(|command| {
        let name = command.get_name();
        let mut description = escape(&one_line(command.get_about()));
        let mut leaves = descendants(command);
        leaves.retain(|(_, inner)| !inner.is_subcommand_required_set());
        if !leaves.is_empty() {
            let links = leaves.iter().map(|(path, _)| link(path, &format!("{name} {path}")));
            description += &format!(". Subcommands: {}", Vec::from_iter(links).join(", "));
        }
        (link(name, name), description)
    });
    table_with_columns(["Command", "Description"], rows)
}

fn describe_argument(arg: &Arg) -> String {
    let mut text = escape(&one_line(arg.get_long_help().or(arg.get_help())));
    let mut append = |title: &str, values: Vec<String>| {
        if !values.is_empty() {
            text += &format!(" [{title}: `{}`]", values.join("`, `"));
        }
    };
    // A switch has the values true and false, which nobody types.
    if arg.get_action().takes_values() {
        let choices = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        append("values", choices.map(|value| value.get_name().to_owned()).collect());
        let defaults = arg.get_default_values().iter();
        append("default", defaults.map(|value| value.to_string_lossy().into_owned()).collect());
    }
    let variable = arg.get_env().map(|name| name.to_string_lossy().into_owned());
    append("variable", Vec::from_iter(variable));
    text
}

/// The visible arguments of the command itself, or the global ones.
pub(super) fn listed_arguments(command: &Command, is_global: bool) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(move |arg| {
        let is_built_in = matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
        !is_built_in && !arg.is_hide_set() && arg.is_global_set() == is_global
    })
}

/// Renders the table of the command's own arguments, or of the global ones. It is empty if there are none.
fn render_arguments(command: &Command, is_global: bool) -> String {
    let mut listed = Vec::from_iter(listed_arguments(command, is_global));
    if listed.is_empty() {
        return String::new();
    }
    listed.sort_by_key(|arg| !arg.is_positional());
    let rows = listed.into_iter().map(|arg| {
        let name = match (arg.get_short(), arg.get_long()) {
            (Some(short), Some(_)) => format!("`-{short}`, `{arg}`"),
            _ => format!("`{arg}`"),
        };
        (name, describe_argument(arg))
    });
    table_with_columns(["Argument", "Description"], rows)
}

fn render_command(path: &str, command: &Command) -> String {
    let about = escape(&one_line(command.get_long_about().or(command.get_about())));
    let usage = command.clone().render_usage().to_string();
    let mut text = format!("\n## shoal {path}\n\n{about}\n\n```text\n{}\n```\n", usage.trim_end());
    text += &render_arguments(command, false);
    let notes = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    for paragraph in notes.split_terminator("\n\n") {
        // Examples are indented.
        text += &if paragraph.contains("\n  ") {
            format!("\n```text\n{paragraph}\n```\n")
        } else {
            format!("\n{}\n", escape(paragraph))
        };
    }
    text
}

#[test]
fn the_page_of_options_matches_the_clap_definitions() {
    let mut shoal = Cli::command().disable_help_subcommand(true);
    // This completes the arguments, which cannot be displayed before, and gives each subcommand its full name.
    shoal.build();
    let mut page = format!(
        "{INTRODUCTION}\n## Index\n{}\n## Options of all commands\n{}",
        render_index(&shoal),
        render_arguments(&shoal, true)
    );
    for (path, command) in descendants(&shoal) {
        page += &render_command(&path, command);
    }
    assert_current("options.md", &[page]);
}

#[test]
fn help_texts_are_escaped_only_outside_code_spans() {
    assert_eq!(escape("<NAME> or *, as in `cat <a *.b`"), "\\<NAME> or \\*, as in `cat <a *.b`");
}
