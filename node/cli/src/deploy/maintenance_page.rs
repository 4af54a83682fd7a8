//! `shoal maintenance`: answers the HTTP requests for a stack with a maintenance page, and ends that.

use clap::Subcommand;
use serde_json::{Value, json};
use shoal_wire::v1::{NewMaintenancePage, Warnings};

use super::release::stack_path;
use super::report::describe_stack;
use super::{StackFlag, Target};
use crate::client::decode;
use crate::clusters;
use crate::exit::Outcome;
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
            print_warnings(target.client.post(&path(&stack), &page).await?)?;
            print_line(format!(
                "stack {} shows its maintenance page until you run `shoal maintenance off -p {stack}`",
                describe_stack(&stack, cluster.as_deref())
            ))
        }
        MaintenanceCommand::Off { stack } => {
            let stack = stack.resolve(target).await?;
            print_warnings(target.client.delete(&path(&stack)).await?)?;
            let stack = describe_stack(&stack, cluster.as_deref());
            print_line(format!("stack {stack} shows no maintenance page"))
        }
    }
}

fn print_warnings(response: Value) -> Outcome {
    let Warnings { warnings } = decode(response)?;
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    Ok(())
}
