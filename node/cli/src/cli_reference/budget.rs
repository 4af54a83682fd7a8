//! The budget of the surface that a user can meet. Whatever the manual shows must keep working, so an addition is hard to take back.
//! A name that the manual does not show is not kept, unless it is Docker's spelling or the previous release calls it.

use clap::{Arg, Args, Command, CommandFactory};
use shoal_settings::PartialSettings;

use super::options::{descendants, listed_arguments};
use super::sources::count_labels;
use crate::command_line::Cli;
use crate::previous;

/// The visible commands that can be run. One that only has subcommands does not count.
const COMMANDS: usize = 133;
/// The visible options of all commands, without positional arguments. A global option counts once.
const OPTIONS: usize = 541;
const SETTINGS: usize = 53;
/// The labels that users may set.
const LABELS: usize = 81;

#[test]
fn the_surface_matches_its_budget() {
    let mut shoal = Cli::command().disable_help_subcommand(true);
    shoal.build();
    let commands = descendants(&shoal);
    let own_arguments = commands.iter().flat_map(|(_, command)| listed_arguments(command, false));
    let arguments = own_arguments.chain(listed_arguments(&shoal, true));
    let options = arguments.filter(|argument| !argument.is_positional()).count();
    let runnable = commands.iter().filter(|(_, command)| !command.is_subcommand_required_set());
    let settings = PartialSettings::augment_args(Command::new("up")).get_arguments().count();
    // A budget that stayed above its count would let the next addition pass unnoticed.
    assert_eq!(
        [runnable.count(), options, settings, count_labels()],
        [COMMANDS, OPTIONS, SETTINGS, LABELS],
        "the numbers of commands, options, settings and labels differ from their budget in {}. Raise one only if nothing that exists can do the job, and say why in the commit",
        file!()
    );
}

#[test]
fn no_command_is_hidden_and_no_earlier_name_is_kept() {
    let allowed = ["list", "remove", "remove-orphans", "no-TTY", previous::JOIN_TIMEOUT_FLAG];
    let mut pending = vec![Cli::command()];
    while let Some(command) = pending.pop() {
        let name = command.get_name();
        assert!(!command.is_hide_set(), "{name}");
        let of_options = command.get_arguments().filter_map(Arg::get_all_aliases).flatten();
        for alias in command.get_all_aliases().chain(of_options) {
            assert!(allowed.contains(&alias), "{name}: {alias}");
        }
        pending.extend(command.get_subcommands().cloned());
    }
}
