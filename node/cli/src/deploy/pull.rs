//! `shoal service pull`: updates services whose image tag has moved. A scheduled job can run it to follow a tag.

use clap::Args;
use futures_util::FutureExt;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_release::{Action, Change, DeployStep, Verdict};

use super::driver::{self, Driver, Finished};
use super::images::PinnedImage;
use super::{apply, attempts, logins, pulled_tags, release};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::print_line;
use crate::service::flags::WaitFlags;
use crate::service::try_each;

#[derive(Args, Clone, Debug)]
pub(crate) struct PullFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Use the credentials of `docker login`, and store them with the service
    #[arg(long)]
    with_registry_auth: bool,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

pub(crate) async fn run(client: &Client, flags: &PullFlags) -> Outcome {
    try_each(&flags.services, async |service: &String| pull(client, service, flags).await).await
}

async fn pull(client: &Client, reference: &str, flags: &PullFlags) -> Outcome {
    let service = client.service(reference).await?;
    let fields = service.fields();
    let (name, running) = (&fields.name, &fields.container().image);
    let tag = running.split('@').next().unwrap_or_default();
    if !tag.rsplit('/').next().is_some_and(|last| last.contains(':')) {
        return Err(Failure::failed(format!(
            "the image of {name} has no tag to follow: set one with `shoal service update --image`"
        )));
    }
    let latest = PinnedImage::resolve(client, tag, flags.with_registry_auth).await?;
    let image = &latest.reference;
    if image == running {
        if flags.with_registry_auth {
            logins::renew(client, name).await?;
        }
        return print_line(format!("{name} is up to date"));
    }
    let (config, stack) = (format!("{name:.50}_last-image"), fields.stack());
    let last = attempts::find_config(client, &config).await?;
    if last.as_ref().and_then(attempts::read_label).as_ref() == Some(image) {
        return Err(Failure::not_converged(format!(
            "{name} was not changed, because it has been rolled back from this image. To try it again, run\n  shoal service update --image {image} {name}"
        )));
    }
    let mut spec = service.spec.clone();
    latest.write_to(&mut spec);
    print_line(format!("updating {name} to {image}"))?;
    let (spec, service, config, last) = (&spec, &service, &config, last.as_ref());
    let write = |action| {
        let written = async move {
            let Action::Submit(_) = action else { return Ok(Vec::new()) };
            let mut warnings =
                apply::submit(client, spec, Some(service), flags.with_registry_auth, false).await?;
            let stored = attempts::store_label(client, config, stack, last, image);
            if let Err(error) = crate::interrupt::shield(stored).await {
                warnings.push(format!("this image may be tried again after a rollback: {error}"));
            }
            Ok(warnings)
        };
        written.boxed_local()
    };
    let path = format!("/shoal/v1/services/{}/progress", service.id);
    let driver = Driver { client, path, is_quiet: flags.wait.quiet, write: &write };
    let step = DeployStep::new(&SubmittedSpec::of(spec), Change::Update, true, false);
    let options = driver::options_of(&flags.wait);
    let finished = driver.run(vec![step], options).await;
    match finished.map_err(|failure| {
        failure.with_state(format!(
            "If the update of {name} was stored, it continues. See `shoal service ps {name}`"
        ))
    })? {
        Finished { verdict: Verdict::Failed(failure), code } => {
            Err(Failure::new(code, release::describe_failure(&failure)))
        }
        _ => {
            Box::pin(pulled_tags::move_tag(client, stack.unwrap_or(name), image)).await;
            Ok(())
        }
    }
}
