//! Finds the places where other users of this host can read the join token.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use join_token::ticket_prefix::is_single_use;

use super::Source;
use super::layers::Layers;

const HARM: &str = "and with it join and control the cluster";

/// Returns a warning for each such place. A single-use token is worthless once the node has joined.
pub(super) fn warnings(layers: &Layers) -> Vec<String> {
    let token = layers.token().filter(|(text, _)| !is_single_use(text));
    let inline = token.and_then(|(_, source)| match source {
        Source::Flag(_) => Some(format!(
            "every user of this host can read the value of --token in the process list, {HARM}. Restart shoal without it: a member keeps the token in its data directory"
        )),
        Source::File(path) => readable(&path),
        Source::Env(_) | Source::Default => None,
    });
    let file = layers.token_file().and_then(|(path, _)| readable(Path::new(&path)));
    inline.into_iter().chain(file).collect()
}

/// Returns a warning if the file is world-readable, which also requires every parent directory to be world-searchable.
fn readable(path: &Path) -> Option<String> {
    let allows = |path: &Path, bit: u32| {
        path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & bit != 0)
    };
    let real = path.canonicalize().ok()?;
    let is_public = allows(&real, 0o004) && real.ancestors().skip(1).all(|dir| allows(dir, 0o001));
    is_public.then(|| {
        format!("every user of this host can read the token in {0}, {HARM}. Run `chmod 600 {0}` and restart shoal", path.display())
    })
}
