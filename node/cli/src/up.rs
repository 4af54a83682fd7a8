//! `shoal up`: runs a node on this machine.

use std::path::{Path, PathBuf};
use std::slice;

use clap::Args;
use shoal_daemon::ExitReason;
use shoal_settings::{PartialSettings, Settings, SettingsError, SettingsFile};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::logging::log_to_stderr;
use crate::{host, maintenance};

/// Settings not given as flags come from SHOAL_* variables, then the settings file, then the defaults.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Every setting can also be given as SHOAL_NAME, SHOAL_LISTEN, … or in a TOML file.

Examples:
  shoal up                                           start the first node of a cluster
  shoal token                                        print its join token
  shoal up --join 10.0.0.1:7946 --token-file FILE    start another node and join the cluster")]
pub(crate) struct UpFlags {
    #[command(flatten)]
    flags: PartialSettings,
    /// Settings file [default: /etc/shoal/shoal.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(crate) fn load_settings(
    flags: PartialSettings,
    config: Option<&Path>,
) -> Result<Settings, Failure> {
    let env = |name: &str| std::env::var(name).ok();
    let file = SettingsFile::find(config, env)
        .map_err(|error| Failure::new(exit_code(slice::from_ref(&error)), error.to_string()))?;
    Settings::layered(flags, env, file)
        .map_err(|errors| Failure::new(exit_code(&errors.0), errors.to_string()))
}

/// The systemd unit does not restart shoal after a usage error.
fn exit_code(errors: &[SettingsError]) -> Code {
    if errors.iter().all(SettingsError::may_be_temporary) { Code::Failed } else { Code::Usage }
}

pub(crate) async fn run(flags: UpFlags) -> Outcome {
    let settings = load_settings(flags.flags, flags.config.as_deref())?;
    log_to_stderr(&settings.log)?;
    if host::hides_remembered(&settings.data_dir, &settings.api) {
        host::warn_of_hidden_cluster();
    }
    #[cfg(target_env = "gnu")]
    tokio::spawn(crate::allocator::trim_periodically());
    let stop = CancellationToken::new();
    let client = Client::new(settings.api.clone());
    let (ready, mut is_ready) = oneshot::channel();
    let mut node = shoal_daemon::run(settings, stop.clone(), Box::new(move |_| _ = ready.send(())));
    let stopping = async {
        let signal = wait_for_stop_signal().await?;
        tracing::info!(signal, "received a stop signal");
        if is_ready.try_recv().is_ok() {
            // A second signal skips the remaining preparations.
            tokio::select! {
                () = maintenance::prepare_exit(&client) => {}
                _ = wait_for_stop_signal() => {}
            }
        }
        Ok::<(), Failure>(())
    };
    let ended = tokio::select! {
        ended = &mut node => ended,
        prepared = stopping => {
            prepared?;
            stop.cancel();
            node.await
        }
    };
    match ended {
        Ok(ExitReason::Stopped) => Ok(()),
        Ok(ExitReason::Left) => {
            tracing::info!("this node has left the cluster");
            Ok(())
        }
        Err(error) if error.is_setting() => Err(Failure::usage(error.to_string())),
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

async fn wait_for_stop_signal() -> Result<&'static str, Failure> {
    let listen =
        |kind| signal(kind).map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")));
    let (mut terminate, mut interrupt) =
        (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    Ok(tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    })
}
