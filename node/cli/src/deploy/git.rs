//! Checks out one commit with the user's `git`, so that its credentials and configuration apply.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::Command;

use crate::exit::Failure;
use crate::output::note;

const TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Checkout {
    /// Has the repository's name, which is the default name of the project.
    pub(super) directory: PathBuf,
    pub(super) commit: String,
    _parent: TempDir,
}

impl Checkout {
    /// `source` is `URL[#REF]`.
    pub(super) async fn fetch(source: &str) -> Result<Self, Failure> {
        let (url, reference) = source.rsplit_once('#').unwrap_or((source, "HEAD"));
        let url = fs::canonicalize(url)
            .map_or_else(|_| url.to_owned(), |path| path.display().to_string());
        let mut names = url.rsplit(['/', ':']).map(|name| name.trim_end_matches(".git"));
        let name = names.find(|name| !matches!(*name, "" | "." | "..")).unwrap_or("project");
        let parent = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let parent = parent.map_err(|error| {
            Failure::failed(format!("cannot create a temporary directory: {error}"))
        })?;
        git(parent.path(), &["init", "--quiet", "--", name]).await?;
        let directory = parent.path().join(name);
        git(&directory, &["remote", "add", "--", "origin", &url]).await?;
        git(&directory, &["fetch", "--quiet", "--depth=1", "--", "origin", reference]).await?;
        git(&directory, &["checkout", "--quiet", "FETCH_HEAD"]).await?;
        if directory.join(".gitmodules").exists() {
            git(&directory, &["submodule", "--quiet", "update", "--init", "--recursive"]).await?;
        }
        let commit = git(&directory, &["rev-parse", "HEAD"]).await?;
        note(format!("using commit {commit:.12}"));
        Ok(Self { directory, commit, _parent: parent })
    }
}

/// Returns the URL of the repository that has this directory, and the directory's path in it.
pub(super) async fn find_remote(directory: &Path) -> Option<(String, String)> {
    let url = git(directory, &["remote", "get-url", "origin"]).await.ok()?;
    Some((url, git(directory, &["rev-parse", "--show-prefix"]).await.ok()?))
}

/// The first commit of the repository that has this directory, which all its clones share.
pub(super) async fn find_root_commit(directory: &Path) -> Option<String> {
    let roots = git(directory, &["rev-list", "--max-parents=0", "--first-parent", "HEAD"]).await;
    roots.ok().filter(|root| !root.is_empty())
}

/// The commit that a directory has checked out, with a suffix if its files differ from it.
pub(super) async fn describe_commit(directory: &Path) -> Option<String> {
    git(directory, &["describe", "--always", "--abbrev=12", "--exclude=*", "--dirty=+changes"])
        .await
        .ok()
}

async fn git(directory: &Path, arguments: &[&str]) -> Result<String, Failure> {
    let failed = |reason: &str| {
        Failure::failed(format!(
            "git {} has failed, and nothing was changed: {reason}",
            arguments[0]
        ))
    };
    let mut command = Command::new("git");
    // In a git hook, these name the hook's repository.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        command.env_remove(variable);
    }
    let running = command.args(arguments).current_dir(directory).kill_on_drop(true).output();
    let output = tokio::time::timeout(TIMEOUT, running)
        .await
        .map_err(|_| failed("it did not finish within five minutes"))?;
    let output = output.map_err(|error| failed(&format!("cannot run git: {error}")))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
