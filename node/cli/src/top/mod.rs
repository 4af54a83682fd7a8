//! `shoal top`: live resource usage of hosts and services.
//!
//! On a terminal it is interactive: `state` applies keys, and `render` lays out the screen. These
//! two and `usage` are pure. `terminal` and `feeds` perform the IO.
//!
//! The screen refreshes every two seconds and fits 80 columns; from 110 it adds `ERR/S` and `BUSIEST`. `NO_COLOR`
//! disables colours. Besides the keys in the last line, `k` and `j` move by a line, Page Up and Page Down by half a
//! screen, and Home or `g` and End or `G` to the ends. `l` opens and closes the logs.

mod feeds;
mod render;
mod state;
mod terminal;
mod usage;

use std::io::{self, IsTerminal};

use clap::Args;

use self::usage::{Sort, Usage};
use crate::client::{Client, decode};
use crate::exit::Outcome;
use crate::output::{self, Format, print_line};
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
pub(crate) struct TopFlags {
    /// Print one snapshot and exit; implied if the output is not a terminal
    #[arg(long)]
    once: bool,
    /// Sort services by this column
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
    #[command(flatten)]
    format: FormatFlag,
}

pub(crate) async fn run(client: &Client, flags: &TopFlags) -> Outcome {
    let before = client.get(feeds::LOAD).await?;
    if flags.format.format == Format::Json {
        return output::json(&before);
    }
    let before = decode(before)?;
    if io::stdout().is_terminal() && !flags.once {
        return terminal::run(client, before, flags.sort).await;
    }
    tokio::time::sleep(feeds::FIRST_INTERVAL).await;
    let now = client.get_as(feeds::LOAD).await?;
    let services = client.services_with_counts().await?;
    Usage::from_samples(&before, &now, &services).lines(flags.sort).iter().try_for_each(print_line)
}
