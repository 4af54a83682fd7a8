//! `shoal maintenance`: answers the HTTP requests for a stack with a maintenance page, and ends that.

use clap::Subcommand;
use serde_json::{Value, json};
use shoal_wire::v1::{NewMaintenancePage, Warnings};

use super::release::stack_path;
use super::report::describe_stack;
use super::{StackFlag, Target};
use crate::client::{ClientError, decode};
use crate::clusters;
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_line};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MaintenanceCommand {
    /// Answer all HTTP requests for the stack with a page and status 503; its tasks keep running
    On {
        #[command(flatten)]
        stack: StackFlag,
        /// Text on the page, which every visitor can read
        #[arg(long, short = 'm', value_name = "TEXT")]
        message: Option<String>,
    },
    /// Forward the stack's requests again
    Off {
        #[command(flatten)]
        stack: StackFlag,
    },
}

pub(crate) async fn run(target: &Target, command: MaintenanceCommand) -> Outcome {
    let path = |stack: &str| format!("{}/maintenance", stack_path(stack));
    let cluster = clusters::read_name(&target.client).await?;
    match command {
        MaintenanceCommand::On { stack, message } => {
            let stack = stack.resolve(target).await?;
            let page = json!(NewMaintenancePage { message: message.unwrap_or_default() });
            print_warnings(&stack, target.client.post(&path(&stack), &page).await)?;
            print_line(format!(
                "stack {} shows its maintenance page until you run `shoal maintenance off -p {stack}`",
                describe_stack(&stack, cluster.as_deref())
            ))
        }
        MaintenanceCommand::Off { stack } => {
            let stack = stack.resolve(target).await?;
            print_warnings(&stack, target.client.delete(&path(&stack)).await)?;
            let stack = describe_stack(&stack, cluster.as_deref());
            print_line(format!("stack {stack} shows no maintenance page"))
        }
    }
}

fn print_warnings(stack: &str, response: Result<Value, ClientError>) -> Outcome {
    // A stack outside all namespaces needs an admin too, but a node that lacks the route does not quote the stack's name.
    if response.as_ref().is_err_and(|error| error.is_unknown_route() && !error.is_about(stack)) {
        return Err(Failure::failed(
            "this node runs an older shoal, which has no maintenance pages: use an upgraded member. Nothing was changed",
        ));
    }
    let Warnings { warnings } = decode(response?)?;
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Refusal;

    #[test]
    fn a_refused_stack_is_not_blamed_on_the_version() {
        for (message, is_older) in [
            ("'shop' is in no namespace, so it needs the role admin", false),
            ("POST /shoal/v1/stacks/shop/maintenance needs the role admin", true),
        ] {
            let reason = Refusal::Forbidden { needs_admin: true };
            let error = ClientError::Refused { reason, message: message.to_owned() };
            let failure = print_warnings("shop", Err(error)).unwrap_err();
            assert_eq!(failure.message.contains("older shoal"), is_older, "{failure}");
        }
    }
}
