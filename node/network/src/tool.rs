//! Runs host tools such as `nft` and `iptables` with a timeout, and reports their stderr on failure.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::NetworkError;

/// A large table can take seconds on a busy host. A tool that waits longer than this for a lock is considered hung.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum characters kept from stderr. The first lines state the error; the rest only points into the input.
const MAX_STDERR_CHARS: usize = 400;

/// Runs a tool and returns its stdout.
///
/// # Errors
/// [`EngineNetworkError::Tool`] if the tool is missing, fails or times out.
pub(super) async fn run(
    tool: &'static str,
    arguments: &[&str],
    input: Option<&str>,
) -> Result<String, NetworkError> {
    let failed =
        |reason: String| NetworkError::Tool { tool, arguments: arguments.join(" "), reason };
    let calling = async {
        let mut child = Command::new(tool)
            .args(arguments)
            .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let (Some(mut pipe), Some(text)) = (child.stdin.take(), input) {
            // The tool may exit without reading its input, and its stderr is more useful than "broken pipe".
            let _ = pipe.write_all(text.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(TIMEOUT, calling)
        .await
        .map_err(|_| failed(format!("timed out after {} s", TIMEOUT.as_secs())))?
        .map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(stderr.trim().chars().take(MAX_STDERR_CHARS).collect()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
