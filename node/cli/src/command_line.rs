//! The commands, and where each goes.

use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::say;
use crate::service::{self, ServiceCommand};
use crate::{
    configs, conflicts, dashboard, demo, exec, explain, host, hosts, import, join, leave, networks,
    nodes, plan, simulate, status, token, top, up, volumes,
};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  refused or failed; the text says why and what is still true
  2  the command line is wrong; nothing was sent
  3  the change is stored and has not come about (yet); of `plan`: something would be left waiting
  4  no shoal node could be reached

The node is found by --host, else SHOAL_HOST, else DOCKER_HOST, else unix:///run/shoal/docker.sock.
The docker command line works as well: docker -H unix:///run/shoal/docker.sock service ls";

/// Runs containers on many Docker hosts without a manager.
#[derive(Parser, Clone, Debug)]
#[command(name = "shoal", version, after_help = EXIT_CODES)]
pub(crate) struct Shoal {
    #[command(flatten)]
    host: HostFlag,
    #[command(subcommand)]
    command: Command,
}

#[derive(Args, Clone, Debug)]
struct HostFlag {
    /// The node to ask, as unix:///path
    #[arg(long, short = 'H', global = true, env = "SHOAL_HOST", value_name = "ADDRESS")]
    host: Option<String>,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// Start a node on this machine, and join others
    Up(Box<up::UpFlags>),
    /// Watch a cluster on this machine lose a host and recover; needs nothing and leaves nothing
    Demo(demo::DemoFlags),
    /// Hand this node's replicas over to the others and leave the cluster
    Leave(leave::LeaveFlags),
    /// Show this node, the members, and the outages and warnings of the whole cluster
    Status(service::FormatFlag),
    /// Show what hosts and services use, live
    Top(top::TopFlags),
    /// Show the cluster in a browser: hosts, replicas, load, and what would happen if a host died
    Dashboard(dashboard::DashboardFlags),
    /// Print the token and the command with which another machine joins
    Token(token::TokenFlags),
    /// Join another cluster with this machine's node, which must be alone and have nothing
    Join(join::JoinFlags),
    /// Bring further hosts into the cluster
    #[command(subcommand)]
    Host(hosts::HostCommand),
    /// List, inspect and change the members
    #[command(subcommand)]
    Node(nodes::NodeCommand),
    /// Create, list, change and remove services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Run a command in a replica on any host
    Exec(exec::ExecFlags),
    /// Create, list and remove the networks between hosts
    #[command(subcommand)]
    Network(networks::NetworkCommand),
    /// List, back up and restore replicated volumes, and manage their conflict copies
    #[command(subcommand)]
    Volume(volumes::VolumeCommand),
    /// Foresee what would move where if hosts were lost, drained or added, or services scaled
    Plan(Box<plan::PlanFlags>),
    /// Say why a replica is where it is, or nowhere
    Explain(explain::ExplainFlags),
    /// Replace the content of configs in place
    #[command(subcommand)]
    Config(configs::ConfigCommand),
    /// Create here what another orchestrator runs
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Look at edits that lost against a concurrent one
    #[command(subcommand)]
    Conflicts(conflicts::ConflictsCommand),
    /// Play failures in virtual time, with this program's own code, before they happen
    #[command(subcommand)]
    Simulate(Box<simulations::command::Simulate>),
    /// Print the version of this program
    Version,
    /// Print a shell's completion script
    Completion {
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a folder
    Manual {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

pub(crate) async fn run(line: Shoal) -> Outcome {
    let client = || -> Result<Client, Failure> {
        let docker_host = std::env::var("DOCKER_HOST").ok();
        Ok(Client::new(host::socket(line.host.host.as_deref(), docker_host.as_deref())?))
    };
    match line.command {
        Command::Up(flags) => up::run(*flags).await,
        Command::Demo(flags) => demo::run(flags).await,
        Command::Leave(flags) => leave::run(&client()?, &flags).await,
        Command::Status(flags) => status::run(&client()?, flags.format).await,
        Command::Top(flags) => top::run(&client()?, &flags).await,
        Command::Dashboard(flags) => dashboard::run(&client()?, &flags).await,
        Command::Token(flags) => token::run(&client()?, &flags).await,
        Command::Join(flags) => join::run(&client()?, &flags).await,
        Command::Host(command) => hosts::run(&client()?, command).await,
        Command::Node(command) => nodes::run(&client()?, command).await,
        Command::Service(command) => service::run(&client()?, command).await,
        Command::Exec(flags) => exec::run(&client()?, &flags).await,
        Command::Network(command) => networks::run(&client()?, command).await,
        Command::Volume(command) => volumes::run(&client()?, command).await,
        Command::Plan(flags) => plan::run(&client()?, &flags).await,
        Command::Explain(flags) => explain::run(&client()?, &flags).await,
        Command::Config(command) => configs::run(&client()?, command).await,
        Command::Import(command) => import::run(&client()?, command).await,
        Command::Conflicts(command) => conflicts::run(&client()?, command).await,
        Command::Simulate(what) => simulate::run(*what, client).await,
        Command::Version => say(Shoal::command().render_version().trim_end()),
        Command::Completion { shell } => {
            let mut command = Shoal::command();
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, "shoal", &mut script);
            say(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Manual { folder } => {
            clap_mangen::generate_to(Shoal::command(), &folder).map_err(|error| {
                Failure::failed(format!("cannot write to {}: {error}", folder.display()))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Shoal::command().debug_assert();
    }

    fn accepts(line: &str) -> bool {
        Shoal::try_parse_from(line.split(' ')).is_ok()
    }

    #[test]
    fn what_people_type_is_understood() {
        for line in [
            "shoal up --name a --listen 0.0.0.0:7946 --join b:7946 --join c:7946 --label k=v",
            "shoal service create --name web --replicas 100 nodejs",
            "shoal service create -e A=1 -l k=v -p mode=host,target=80 -u nobody -w /x busybox sh -c exit",
            "shoal service create busybox httpd -f -p 80",
            "shoal service create --init --read-only --tty -d -q --mode global busybox",
            "shoal service create --init=false busybox",
            "shoal service scale web=5 db=2",
            "shoal service update --args -v --env-rm A --publish-rm 80 --force web",
            "shoal service logs -f --tail 10 --since 10m web",
            "shoal --host unix:///x service ls --format json",
            "shoal service ls -H unix:///x",
            "shoal join --token-file - host-a host-b:7946",
            "shoal host add root@host-b host-c --join host-a",
            "shoal node update --availability drain --label-add a=b n1",
            "shoal plan --kill a --kill b --kill-zone r1 --drain c --scale web=200 --scale db=2",
            "shoal plan --add 2 --like a --cpu 8 --memory 32g --zone r2 --label disk=ssd",
            "shoal plan --add-label a:disk=ssd --remove-label b:disk --format json",
            "shoal explain web.3 --format json",
            "shoal completion bash",
            "shoal version",
            "shoal exec web.2",
            "shoal exec -it -u root web.2 ls -lH --help",
            "shoal simulate scenarios",
            "shoal simulate scenario rack-loss --seed 7 --html report.html --twice",
            "shoal simulate scenario rack-loss --from-cluster --host unix:///x",
            "shoal simulate run --hosts 10 --replicas 100 --kill 30%",
            "shoal config update site ./site.conf --signal HUP",
            "shoal import swarm",
            "shoal token rotate",
            "shoal host ls",
            "shoal import swarm --from unix:///x --stopped --secrets . --dry-run --format json web db",
            "shoal service create --secret key --config source=site,target=/etc/site busybox",
            "shoal service update --secret-rm old --secret-add source=new,target=old web",
            "shoal network create --attachable --subnet 10.1.0.0/16 -o encrypted back",
            "shoal service create --network back --network name=front,alias=shop -p 8080:80 nginx",
            "shoal service update --network-rm back --network-add front --endpoint-mode dnsrr web",
            "shoal demo",
            "shoal demo --nodes 5 --replicas 20 --keep --runtime process",
        ] {
            assert!(accepts(line), "{line}");
        }
    }

    #[test]
    fn what_makes_no_sense_is_wrong_usage() {
        for line in [
            "shoal",
            "shoal service create",
            "shoal service create --replicas -1 x",
            "shoal service create --mode half x",
            "shoal service create --mount /a:/b x",
            "shoal service create --no-healthcheck --health-cmd x y",
            "shoal service scale web",
            "shoal service rm",
            "shoal join",
            "shoal host add",
            "shoal node update --availability gone n1",
            "shoal demo --nodes 1",
            "shoal simulate",
            "shoal simulate scenario",
            "shoal simulate scenario rack-loss --speed 0",
            "shoal plan --zone r1",
            "shoal plan --scale web",
            "shoal plan --add 0",
            "shoal explain",
            "shoal import",
            "shoal service create --secret target=x busybox",
            "shoal nonsense",
        ] {
            assert!(!accepts(line), "{line}");
        }
    }
}
