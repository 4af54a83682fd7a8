//! `shoal doctor`: checks a host's prerequisites and its data path, and says what to change.

#[cfg(feature = "node")]
use std::path::{Path, PathBuf};

use serde_json::json;
#[cfg(feature = "node")]
use shoal_settings::PartialSettings;
use shoal_wire::v1::Check;

use crate::client::Client;
#[cfg(feature = "node")]
use crate::client::ClientError;
use crate::exit::{Code, Failure, Outcome};
use crate::output::{self, Colour, Format, Palette, print_wrapped};
#[cfg(feature = "node")]
use crate::up;

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct DoctorFlags {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Settings file to use if no node is running [default: /etc/shoal/shoal.toml, if it exists]
    #[cfg(feature = "node")]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(crate) async fn run(client: &Client, flags: &DoctorFlags) -> Outcome {
    let checks: Vec<Check> = match client.get_as("/shoal/v1/doctor").await {
        Ok(checks) => checks,
        #[cfg(feature = "node")]
        Err(ClientError::Unreachable { socket, .. }) => check_without_node(&socket, flags).await,
        Err(error) => return Err(error.into()),
    };
    // The verdict comes first, because a closed pipe counts as success.
    verdict(&checks).and(output::show(flags.format, json!(checks), print))
}

#[cfg(feature = "node")]
async fn check_without_node(socket: &Path, flags: &DoctorFlags) -> Vec<Check> {
    let mut checks = match up::load_settings(PartialSettings::default(), flags.config.as_deref()) {
        Ok(settings) => shoal_daemon::check_host(&settings).await,
        Err(failure) => vec![Check::failed("settings", failure.message)],
    };
    let text =
        format!("none is running at {}, so DNS and the overlay were not checked", socket.display());
    checks.push(Check::warning("node", text));
    checks
}

fn verdict(checks: &[Check]) -> Outcome {
    let count = |result| checks.iter().filter(|check| check.result == result).count();
    let (failed, warnings) = (count(Check::FAILED), count(Check::WARNING));
    let code = match (failed, warnings) {
        (0, 0) => return Ok(()),
        (0, _) => Code::NotConverged,
        _ => Code::Failed,
    };
    Err(Failure::new(code, format!("failed checks: {failed}, warnings: {warnings}")))
}

fn print(checks: Vec<Check>) -> Outcome {
    checks.into_iter().try_for_each(|Check { subject, result, text }| {
        let colour = match result.as_str() {
            Check::OK => Colour::Green,
            Check::FAILED => Colour::Red,
            _ => Colour::Yellow,
        };
        let result = Palette::stdout().paint(colour, &format!("{result:<8}"));
        print_wrapped(&format!("{result} {subject:<9} "), &text)
    })
}
