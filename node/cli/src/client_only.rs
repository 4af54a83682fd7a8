//! Stands in for the commands that the client-only build lacks, and says where to run them.

use std::ffi::OsString;

use clap::Args;

use crate::exit::Failure;

/// Accepts any arguments, so that the explanation is not hidden by a usage error.
#[derive(Args, Clone, Debug)]
#[command(after_help = "This command is not available in the client-only build of shoal.")]
pub(crate) struct IgnoredFlags {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

pub(crate) const UP: &str = "`shoal up` starts a node. To start one on a Linux server, run `shoal node add --from RELEASE root@HOST`. To start a Compose project, run `shoal deploy`";
pub(crate) const DEMO: &str =
    "`shoal demo` runs nodes on this machine. Run it with the shoal of a Linux release";
pub(crate) const LOCK: &str = "`shoal lock` locks the key of the machine that it runs on. Run it on the server: ssh root@HOST shoal lock --systemd";

pub(crate) fn explain(advice: &str) -> Failure {
    Failure::usage(format!("this build is only a client, and {advice}"))
}
