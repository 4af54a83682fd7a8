//! The record of a release, which is also the lock of its stack, and the closing lines of a deploy or a rollback.

use std::time::{Duration, Instant};

use serde_json::json;
use shoal_model::io::operations::LEASE;
use shoal_model::io::releases::ReleaseOutcome;
use shoal_release::Verdict;
use shoal_wire::v1::{
    self, NewRelease, ReleaseHistory, ReleaseUpdate, ReleaseWarnings, StartedRelease,
};
use tokio::time::sleep;

use super::driver::{Finished, Written};
use super::history;
use crate::client::{Client, ClientError, Refusal, decode, url_encode};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::lease::Lease;
use crate::output::note;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A release in progress. If it is dropped without [`Release::end`], it expires.
pub(super) struct Release {
    client: Client,
    stack: String,
    pub(super) record: v1::Release,
    started: Instant,
    lease: Lease,
}

pub(super) fn stack_path(stack: &str) -> String {
    format!("/shoal/v1/stacks/{}", url_encode(stack))
}

/// Waits while another release of the stack runs. Returns whether it had to, which outdates all that was read before.
pub(crate) async fn wait_until_free(
    client: &Client,
    stack: &str,
    deadline: Instant,
) -> Result<bool, Failure> {
    let mut announced = None;
    loop {
        let releases = history::read(client, stack).await?.releases;
        let Some(running) = releases.iter().find(|release| release.state == "running") else {
            return Ok(announced.is_some());
        };
        let description = escape::line(&format!(
            "release {} of stack {stack} is in progress: {}, since {}",
            running.number,
            history::describe_source(running),
            running.started
        ));
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!("{description}. Nothing was changed")));
        }
        if announced.replace(running.id) != Some(running.id) {
            note(format!(
                "{description}. Waiting for it; if its command has gone, it expires within {} s",
                LEASE.0 / 1_000
            ));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl Release {
    /// The inner error names a release that has come first, and has outdated the plan.
    pub(super) async fn begin(
        client: &Client,
        stack: &str,
        request: &NewRelease,
    ) -> Result<Result<Self, String>, Failure> {
        let path = format!("{}/releases", stack_path(stack));
        let StartedRelease { release: record, warnings } =
            match client.post_as(&path, request).await {
                Err(ClientError::Refused { reason: Refusal::Conflict, message }) => {
                    return Ok(Err(escape::line(&message)));
                }
                Err(ClientError::Refused { reason: Refusal::Invalid, message }) => {
                    let reason = escape::line(&message);
                    return Err(Failure::failed(format!("{reason}. Nothing was changed")));
                }
                response => response?,
            };
        warnings.iter().for_each(|text| note(format!("warning: {text}")));
        let lease =
            Lease::lock(client, format!("{path}/{}", record.id), json!(ReleaseUpdate::Renew));
        Ok(Ok(Self {
            client: client.clone(),
            stack: stack.to_owned(),
            record,
            started: Instant::now(),
            lease,
        }))
    }

    /// It also works after a signal, so that none leaves the stack locked.
    pub(super) async fn update(&self, update: &ReleaseUpdate) -> Written {
        let path = format!("{}/releases/{}", stack_path(&self.stack), self.record.id);
        let response = match update {
            ReleaseUpdate::End { .. } => self.lease.end(&path, &json!(update)).await?,
            _ => self.lease.post(&path, &json!(update)).await?,
        };
        Ok(decode::<ReleaseWarnings>(response)?.warnings)
    }

    async fn store_outcome(&self, outcome: ReleaseOutcome) -> Outcome {
        let end = ReleaseUpdate::End { outcome };
        let mut written = self.update(&end).await;
        if matches!(written, Err(ClientError::Unconfirmed { .. })) {
            let history = interrupt::shield(history::read(&self.client, &self.stack)).await?;
            let is_open = history.releases.iter().any(|release| {
                release.id == self.record.id
                    && matches!(release.state.as_str(), "running" | "abandoned")
            });
            // A node refuses to end a release twice.
            written = if is_open { self.update(&end).await } else { Ok(Vec::new()) };
        }
        match written {
            Ok(warnings) => warnings.iter().for_each(|text| note(format!("warning: {text}"))),
            Err(error) => {
                let number = self.record.number;
                return Err(Failure::failed(format!(
                    "cannot record the end of release {number}: {error}"
                )));
            }
        }
        Ok(())
    }

    /// Ends a release whose messages are the caller's.
    pub(super) async fn end_with(&self, outcome: Outcome) -> Outcome {
        let Err(mut failure) = outcome else {
            return self.store_outcome(ReleaseOutcome::Succeeded).await;
        };
        // If this fails, so does the next request.
        let _ = self.update(&ReleaseUpdate::Fail { reason: failure.message.clone() }).await;
        if let Err(error) = self.store_outcome(ReleaseOutcome::Failed).await {
            failure.message += &format!("\nwarning: {error}");
        }
        Err(failure)
    }

    /// Records the outcome, and says what is serving now and what to do next.
    pub(super) async fn end(&self, finished: Result<Finished, Failure>) -> Outcome {
        let (stack, number) = (&self.stack, self.record.number);
        let mut no_return = None;
        let outcome = match finished {
            Err(failure) => self.end_with(Err(failure)).await,
            Ok(Finished { verdict: Verdict::Failed(failure), code }) => {
                let mut message = describe_failure(&failure);
                if let Err(error) = self.store_outcome(ReleaseOutcome::Failed).await {
                    message += &format!("\nwarning: {error}");
                }
                no_return = failure.no_return;
                Err(Failure::new(code, message))
            }
            Ok(Finished { verdict: Verdict::Unverified, .. }) => {
                self.store_outcome(ReleaseOutcome::Unverified).await?;
                note(format!(
                    "stored release {number} of stack {stack}; `shoal releases -p {stack}` shows what is serving"
                ));
                return Ok(());
            }
            Ok(Finished { verdict: Verdict::Succeeded, .. }) => self.end_with(Ok(())).await,
        };
        let history = interrupt::shield(history::read(&self.client, stack)).await;
        let Err(failure) = outcome else {
            let verb = if self.record.returns_to.is_some() { "rolled back" } else { "deployed" };
            note(format!("{verb} stack {stack} in {:.1} s", self.started.elapsed().as_secs_f32()));
            note(
                history.map_or_else(
                    |error| error.message,
                    |history| describe_success(&history, stack),
                ),
            );
            return Ok(());
        };
        let advice = match history {
            // Both remedies would undo the work of whoever has taken over.
            Ok(history) if history::latest_number(&history) > number => {
                history::describe_serving(&history)
            }
            Ok(history) => advise(&history, stack, no_return.as_deref()),
            Err(_) => format!(
                "It is not known what is serving. Run `shoal releases -p {stack}` through any node, and then `shoal deploy` or `shoal rollback`"
            ),
        };
        Err(Failure::new(failure.code, format!("release {number} has failed: {failure}\n{advice}")))
    }
}

pub(super) fn describe_failure(failure: &shoal_release::DeployFailure) -> String {
    let mut lines = vec![escape::line(&failure.summary())];
    for (title, names) in [
        ("Went back", &failure.went_back),
        ("Not taken back", &failure.updated),
        ("Still in progress, which the cluster continues", &failure.in_progress),
        ("Not deployed", &failure.not_deployed),
    ] {
        if !names.is_empty() {
            lines.push(format!("{title}: {}", names.join(", ")));
        }
    }
    for (name, reason) in &failure.stuck {
        lines.push(escape::line(&format!("Could not go back: {name}: {reason}")));
    }
    lines.join("\n")
}

pub(super) fn describe_success(history: &ReleaseHistory, stack: &str) -> String {
    let serving = history::describe_serving(history);
    match history::rollback_target(history).filter(|target| target.is_kept) {
        Some(target) => {
            format!("{serving}. `shoal rollback -p {stack}` returns to release {}", target.number)
        }
        None => serving,
    }
}

pub(super) fn advise(history: &ReleaseHistory, stack: &str, no_return: Option<&str>) -> String {
    let serving = history::describe_serving(history);
    let retry = "Fix the cause, and run `shoal deploy` again";
    let Some(target) = history::rollback_target(history).map(|target| target.number) else {
        return format!("{serving}\n{retry}");
    };
    let rollback = format!("`shoal rollback -p {stack}`");
    let next = match no_return {
        None if history.current == Some(target) => retry.to_owned(),
        Some(event) if history.current == Some(target) => {
            format!("The data may have changed, because {event}. {retry}")
        }
        Some(event) => format!(
            "The rest does not go back by itself, because {event}. {retry}. Or, if release {target} works with the data as it is now, run {rollback}"
        ),
        None => format!("{retry}, or return to release {target} with {rollback}"),
    };
    format!("{serving}\n{next}")
}
