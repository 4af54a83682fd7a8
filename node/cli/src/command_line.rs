//! Top-level command definitions and dispatch.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{CommandFactory, Parser, Subcommand};
use membership::wire::PROTOCOL_VERSION;
use shoal_model::spec::files::AssetKind;

use crate::access::{audit, kubeconfig, lock, login, namespaces, users};
use crate::assets::{AssetCommand, ConfigCommand};
#[cfg(not(feature = "node"))]
use crate::client_only::{
    self, IgnoredFlags as DemoFlags, IgnoredFlags as LockFlags, IgnoredFlags as UpFlags,
};
use crate::exit::{Failure, Outcome};
use crate::host::Failover;
use crate::interrupt::run_until_stopped;
use crate::networks::NetworkCommand;
use crate::output::print_line;
use crate::service::{self, ServiceCommand};
use crate::stacks::{self, StackCommand};
use crate::volumes::VolumeCommand;
use crate::{
    SHOAL_VERSION, assets, backup, clusters, conflicts, dashboard, deploy, doctor, exec, explain,
    host, import, join, leave, networks, nodes, one_off, plan, port_forward, sharing, simulate,
    status, token, top, trust, volumes,
};
#[cfg(feature = "node")]
use crate::{access::lock::LockFlags, demo::DemoFlags, up::UpFlags};

/// `node add` and the packaging scripts read the version number as the second word of `shoal --version`.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let kind = if cfg!(feature = "node") { "" } else { "client only, " };
    format!("{SHOAL_VERSION} ({kind}commit {}, protocol {PROTOCOL_VERSION})", env!("SHOAL_COMMIT"))
});

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  rejected or failed; the message gives the cause and the resulting state
  2  invalid usage; no request was sent
  3  the change is stored but has not converged (yet); for `plan`: replicas would stay pending;
     for `diff`: there is a difference; for `status --check` and `doctor`: there are only warnings
  4  no shoal node could be reached

The node's address comes from --host, SHOAL_HOST, --context or DOCKER_HOST, in that order, and defaults to unix:///run/shoal/docker.sock.
A machine without a node remembers the first ssh:// address of --host, and `shoal login ssh://HOST` or `shoal cluster use` replaces it.
If that host does not respond, another member is used, unless --host names it or the command is about one host.
Without a context, a tcp:// address needs ca.pem in DOCKER_CERT_PATH, and either cert.pem and key.pem there or a token in SHOAL_API_TOKEN.
The docker CLI also works: docker -H unix:///run/shoal/docker.sock service ls";

const DEPLOY_HELP: &str = "Needs Docker Compose 2.26 or later on this machine.";

/// Runs containers on many Docker hosts without a manager.
#[derive(Parser, Clone, Debug)]
#[command(name = "shoal", version = VERSION.as_str(), after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    selection: host::Selection,
    #[command(subcommand)]
    command: Command,
}

impl Cli {
    /// The other commands run nodes or become another program, and handle signals themselves.
    pub(crate) fn is_client(&self) -> bool {
        !matches!(self.command, Command::Up(_) | Command::Demo(_) | Command::Simulate(_))
    }
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// Start a node on this machine, optionally joining a cluster
    Up(Box<UpFlags>),
    /// Run a temporary cluster on this machine and watch it recover from a host failure; needs no setup and cleans up
    /// afterwards
    Demo(DemoFlags),
    /// Move this node's replicas to other nodes and leave the cluster
    Leave(leave::LeaveFlags),
    /// Show the hosts, and the outages and warnings of the cluster
    Status(status::StatusFlags),
    /// Check this host's kernel, engine, firewall, disks, clock, DNS and overlay networks; also works without a node
    Doctor(doctor::DoctorFlags),
    /// Show live resource usage of hosts and services
    Top(top::TopFlags),
    /// Open the web dashboard
    Dashboard(dashboard::DashboardFlags),
    /// Print the join token and the command that joins another machine
    Token(token::TokenFlags),
    /// Inspect revocations, and print or rotate the CA of the TLS API
    #[command(subcommand)]
    Trust(trust::TrustCommand),
    /// Manage the users of the TLS API
    #[command(subcommand)]
    User(users::UserCommand),
    /// Manage namespaces, what their services may do, and their shares of the cluster
    #[command(subcommand)]
    Namespace(namespaces::NamespaceCommand),
    /// Name a cluster, list those that this machine knows, and select the default
    #[command(subcommand)]
    Cluster(clusters::ClusterCommand),
    /// Remember a cluster's ssh address, or exchange an invitation for a key and store it as a docker context
    Login(login::LoginFlags),
    /// Print a configuration for kubectl and helm
    Kubeconfig(kubeconfig::KubeconfigFlags),
    /// Show your user name and roles
    Whoami(service::FormatFlag),
    /// Show what has happened in the cluster, and why
    Events(crate::events::EventFlags),
    /// List jobs with their last success and next run
    Jobs(service::FormatFlag),
    /// Show the audit log of the whole cluster
    Audit(audit::AuditFlags),
    /// Lock this host's key with an encrypted systemd credential
    Lock(LockFlags),
    /// Unlock a node after a reboot
    Unlock(lock::UnlockFlags),
    /// Schedule, take, list and verify encrypted backups
    Backup(Box<backup::BackupFlags>),
    /// Restore a stack, or a whole cluster on an empty node, from a backup
    Restore(Box<backup::RestoreFlags>),
    /// Send outages to a webhook, Slack, Discord, Telegram or ntfy
    #[command(subcommand)]
    Notify(crate::notify::NotifyCommand),
    /// Keep an IP address or a DNS name on the live hosts
    #[command(subcommand)]
    Address(crate::addresses::AddressCommand),
    /// Join this node to another cluster; it must be an empty single-node cluster
    Join(join::JoinFlags),
    /// Add, list, drain, upgrade and remove hosts
    #[command(subcommand)]
    Node(nodes::NodeCommand),
    /// Build a Compose project, show the changes, and roll them out
    #[command(after_help = DEPLOY_HELP)]
    Deploy(Box<deploy::DeployFlags>),
    /// Show what a deploy would change and restart; exits with 3 if anything
    #[command(after_help = DEPLOY_HELP)]
    Diff(Box<deploy::DiffFlags>),
    /// List the releases of a stack, and show which one is serving
    Releases(deploy::history::ReleasesFlags),
    /// Return a stack to an earlier release, without its migrations
    Rollback(deploy::rollback::RollbackFlags),
    /// Show a maintenance page instead of a stack's sites, or end it
    #[command(subcommand)]
    Maintenance(deploy::maintenance_page::MaintenanceCommand),
    /// Create, list, update and remove services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// List stacks
    #[command(subcommand)]
    Stack(StackCommand),
    /// List the tasks of a stack, with their hosts and errors
    Ps(stacks::PsFlags),
    /// Show the logs of a stack or of services, from all hosts
    Logs(stacks::StackLogFlags),
    /// Run a command in a running replica
    Exec(exec::ExecFlags),
    /// Copy files between this machine and a running replica
    Cp(crate::copy::CopyFlags),
    /// Run a command in a new container of a service
    Run(one_off::RunFlags),
    /// Replace the tasks of a stack or of services
    Restart(deploy::restart::RestartFlags),
    /// Reach a service's port from this machine, without publishing it
    PortForward(port_forward::PortForwardFlags),
    /// Remove a stack; its volumes are kept unless you add --volumes
    Down(deploy::down::DownFlags),
    /// Create, list and remove secrets
    #[command(subcommand)]
    Secret(AssetCommand),
    /// Create, list and remove overlay networks
    #[command(subcommand)]
    Network(NetworkCommand),
    /// List, back up and restore replicated volumes, and manage their conflict copies
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Preview how replicas would move if hosts failed, were drained or added, or services were scaled
    Plan(Box<plan::PlanFlags>),
    /// Explain the placement of a replica, or why it is pending
    Explain(explain::ExplainFlags),
    /// List the jobs and services that wait for a host, in the order in which they get one
    Queue(service::FormatFlag),
    /// Create, list, update and remove configs
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Import services from another orchestrator
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Review edits that were overwritten by a concurrent edit
    #[command(subcommand)]
    Conflicts(conflicts::ConflictsCommand),
    /// Simulate failures in virtual time, using the same code as a real node
    #[command(disable_help_flag = true)]
    Simulate(simulate::SimulateFlags),
    /// Print the version of shoal
    Version,
    /// Print a shell completion script
    Completion {
        /// Shell to complete for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write the man pages to a directory
    Manual {
        /// Output directory
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

impl Command {
    fn failover(&self) -> Failover {
        match self {
            Self::Leave(_)
            | Self::Join(_)
            | Self::Unlock(_)
            | Self::Restore(_)
            | Self::Doctor(_) => Failover::Never,
            Self::Deploy(flags) if flags.adopts() => Failover::Never,
            // Without --node, these may use the data of the node that gets the request.
            Self::Volume(
                VolumeCommand::Export { node: None, .. }
                | VolumeCommand::Import { node: None, .. }
                | VolumeCommand::ForcePromote { node: None, .. },
            ) => Failover::Never,
            Self::Deploy(_)
            | Self::Diff(_)
            | Self::Rollback(_)
            | Self::Down(_)
            | Self::Restart(_)
            | Self::Stack(_)
            | Self::Service(_)
            | Self::Dashboard(_) => Failover::Always,
            _ => Failover::AtStart,
        }
    }

    /// Whether it may change or enter the project in the working directory. A deploy checks the files that it is given.
    fn changes_project(&self) -> bool {
        match self {
            Self::Rollback(_)
            | Self::Down(_)
            | Self::Restart(_)
            | Self::Maintenance(_)
            | Self::Run(_)
            | Self::Exec(_)
            | Self::Cp(_)
            | Self::PortForward(_) => true,
            Self::Service(command) => !command.is_read_only(),
            Self::Secret(command) | Self::Config(ConfigCommand::Common(command)) => {
                !matches!(command, AssetCommand::Ls(_))
            }
            Self::Config(ConfigCommand::Update { .. }) => true,
            Self::Network(command) => {
                matches!(command, NetworkCommand::Create(_) | NetworkCommand::Rm { .. })
            }
            Self::Volume(command) => {
                !matches!(command, VolumeCommand::Ls { .. } | VolumeCommand::Export { .. })
            }
            _ => false,
        }
    }
}

pub(crate) async fn run(line: Cli) -> Outcome {
    let selection = &line.selection;
    let (failover, changes_project) = (line.command.failover(), line.command.changes_project());
    let target = async || {
        let target = deploy::Target::connect(selection, failover).await?;
        if changes_project {
            Box::pin(deploy::required_cluster::check_directory(&target)).await?;
        }
        Ok::<_, Failure>(target)
    };
    let client = async || Ok::<_, Failure>(target().await?.client);
    let project = deploy::StackFlag::default();
    // Connects, and replaces the short names of the services of this directory's project.
    let expand = async |stack: deploy::StackFlag, services: Vec<&mut String>| {
        let target = target().await?;
        Box::pin(stack.expand_short_names(&target, services)).await?;
        Ok::<_, Failure>(target.client)
    };
    match line.command {
        #[cfg(feature = "node")]
        Command::Up(flags) => crate::up::run(*flags).await,
        #[cfg(feature = "node")]
        Command::Demo(flags) => crate::demo::run(flags).await,
        #[cfg(feature = "node")]
        Command::Lock(flags) => lock::with_systemd(&flags),
        #[cfg(not(feature = "node"))]
        Command::Up(_) => Err(client_only::explain(client_only::UP)),
        #[cfg(not(feature = "node"))]
        Command::Demo(_) => Err(client_only::explain(client_only::DEMO)),
        #[cfg(not(feature = "node"))]
        Command::Lock(_) => Err(client_only::explain(client_only::LOCK)),
        Command::Leave(flags) => leave::run(&client().await?, &flags).await,
        Command::Status(flags) => status::run(&client().await?, flags).await,
        Command::Doctor(flags) => doctor::run(&client().await?, &flags).await,
        Command::Top(flags) => top::run(&client().await?, &flags).await,
        Command::Dashboard(flags) => {
            run_until_stopped(dashboard::run(&client().await?, &flags)).await
        }
        Command::Token(flags) => token::run(&client().await?, &flags).await,
        Command::Trust(command) => trust::run(&client().await?, command).await,
        Command::User(command) => users::run(&client().await?, command).await,
        Command::Namespace(command) => namespaces::run(&client().await?, command).await,
        Command::Login(flags) => login::run(selection, &flags).await,
        Command::Kubeconfig(flags) => {
            let context = selection.find_tls_context()?;
            kubeconfig::run(context.as_deref(), client(), &flags).await
        }
        Command::Cluster(command) => Box::pin(clusters::run(selection, command)).await,
        Command::Whoami(flags) => login::whoami(&client().await?, flags.format).await,
        Command::Events(mut flags) => {
            let client = expand(project.read_only(), flags.service.iter_mut().collect()).await?;
            crate::events::run(&client, &flags).await
        }
        Command::Jobs(flags) => crate::jobs::list(&client().await?, flags.format).await,
        Command::Audit(flags) => audit::run(&client().await?, &flags).await,
        Command::Unlock(flags) => lock::unlock(&client().await?, &flags).await,
        Command::Backup(flags) => Box::pin(backup::run(&client().await?, *flags)).await,
        Command::Restore(flags) => {
            let client = client().await?;
            let outcome = Box::pin(backup::restore(&client, &flags)).await;
            // Even an unfinished restore may have changed the cluster's identity.
            outcome.and(selection.refresh_roster(&client).await)
        }
        Command::Address(command) => {
            Box::pin(crate::addresses::run(&client().await?, command)).await
        }
        Command::Notify(command) => Box::pin(crate::notify::run(&client().await?, command)).await,
        Command::Join(flags) => join::run(&client().await?, &flags).await,
        Command::Node(command) => nodes::run(selection, command).await,
        Command::Deploy(flags) => Box::pin(deploy::deploy(&target().await?, &flags)).await,
        Command::Releases(flags) => Box::pin(deploy::history::list(&target().await?, &flags)).await,
        Command::Rollback(flags) => Box::pin(deploy::rollback::run(&target().await?, &flags)).await,
        Command::Maintenance(command) => {
            Box::pin(deploy::maintenance_page::run(&target().await?, command)).await
        }
        Command::Diff(flags) => Box::pin(deploy::diff(&target().await?, &flags)).await,
        Command::Service(mut command) => {
            let stack = if command.is_read_only() { project.read_only() } else { project };
            service::run(&expand(stack, command.services_mut()).await?, command).await
        }
        Command::Stack(command) => Box::pin(stacks::run(&client().await?, command)).await,
        Command::Ps(flags) => stacks::list_tasks(&target().await?, &flags).await,
        Command::Logs(flags) => stacks::show_logs(&target().await?, &flags).await,
        Command::Exec(flags) => exec::run(&target().await?, &flags).await,
        Command::Cp(flags) => crate::copy::run(&target().await?, &flags).await,
        Command::Run(flags) => Box::pin(one_off::run(&target().await?, &flags)).await,
        Command::Restart(flags) => Box::pin(deploy::restart::run(&target().await?, &flags)).await,
        Command::PortForward(flags) => port_forward::run(&target().await?, &flags).await,
        Command::Down(flags) => Box::pin(deploy::down::run(&target().await?, &flags)).await,
        Command::Secret(command) => assets::run(&client().await?, AssetKind::Secret, command).await,
        Command::Network(command) => networks::run(&client().await?, command).await,
        Command::Volume(command) => volumes::run(&client().await?, command).await,
        Command::Plan(mut flags) => {
            let services = flags.scale.iter_mut().map(|(service, _)| service).collect();
            plan::run(&expand(project.read_only(), services).await?, &flags).await
        }
        Command::Explain(mut flags) => {
            let client = expand(project.read_only(), vec![&mut flags.target]).await?;
            explain::run(&client, &flags).await
        }
        Command::Queue(flags) => sharing::queue(&client().await?, flags).await,
        Command::Config(command) => assets::run_for_configs(&client().await?, command).await,
        Command::Import(command) => import::run(&client().await?, command).await,
        Command::Conflicts(command) => conflicts::run(&client().await?, command).await,
        Command::Simulate(flags) => simulate::run(selection, flags).await,
        Command::Version => print_line(Cli::command().render_version().trim_end()),
        Command::Completion { shell } => {
            let mut command = Cli::command().mut_subcommand("simulate", simulate::for_completion);
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, "shoal", &mut script);
            print_line(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Manual { directory } => clap_mangen::generate_to(Cli::command(), &directory)
            .map_err(|error| {
                Failure::failed(format!("cannot write to {}: {error}", directory.display()))
            }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn version_names_commit_and_protocol() {
        let line = Cli::command().render_version();
        assert!(line.starts_with(&format!("shoal {SHOAL_VERSION} (commit ")), "{line}");
        assert!(line.ends_with(&format!(", protocol {PROTOCOL_VERSION})\n")), "{line}");
    }

    /// Adds the paths of `command` and its subcommands, hidden ones included, if they do something themselves.
    fn collect_paths(command: &clap::Command, path: &str, paths: &mut Vec<String>) {
        if !command.is_subcommand_required_set() {
            paths.push(path.to_owned());
        }
        for subcommand in command.get_subcommands() {
            collect_paths(subcommand, &format!("{path}{} ", subcommand.get_name()), paths);
        }
    }

    #[test]
    fn every_command_is_in_the_table_of_interruptions() {
        let mut listed = Vec::new();
        for row in include_str!("../tests/commands/interruptions/commands.txt").lines() {
            let line = match row.split_once(' ') {
                Some(("other", path)) => {
                    listed.push(format!("{path} "));
                    continue;
                }
                Some(("changes" | "streams" | "ssh", rest)) => rest.split(' ').skip(1),
                _ => continue,
            };
            let mut matches =
                &Cli::command().try_get_matches_from(["shoal"].into_iter().chain(line)).unwrap();
            let mut path = String::new();
            while let Some((name, below)) = matches.subcommand() {
                (path, matches) = (format!("{path}{name} "), below);
            }
            listed.push(path);
        }
        let mut missing = Vec::new();
        collect_paths(&Cli::command(), "", &mut missing);
        missing.retain(|path| !listed.contains(path));
        assert!(
            missing.is_empty(),
            "add these to tests/commands/interruptions/commands.txt: {missing:?}"
        );
    }

    fn accepts(line: &str) -> bool {
        Cli::try_parse_from(line.split(' ')).is_ok()
    }

    #[test]
    fn valid_command_lines_are_accepted() {
        for line in [
            "shoal up --name a --listen 0.0.0.0:7946 --join b:7946 --join c:7946 --label k=v",
            "shoal service create --name web --replicas 100 nodejs",
            "shoal service create -e A=1 -l k=v -p mode=host,target=80 -u nobody -w /x busybox sh -c exit",
            "shoal service create busybox httpd -f -p 80",
            "shoal service create --init --read-only --tty -d -q --mode global busybox",
            "shoal service create --init=false busybox",
            "shoal service scale web=5 db=2",
            "shoal service update --args -v --env-rm A --publish-rm 80 --force web",
            "shoal service update --rollback -d -q --timeout 1m -H unix:///x web",
            "shoal service logs -f --tail 10 --since 10m web",
            "shoal --host unix:///x service ls --format json",
            "shoal service ls -H unix:///x",
            "shoal join --token-file - host-a host-b:7946",
            "shoal node add root@host-b host-c --join host-a",
            "shoal node update --availability drain --label-add a=b n1",
            "shoal plan --kill a --kill b --kill-zone r1 --drain c --scale web=200 --scale db=2",
            "shoal plan --add 2 --like a --cpu 8 --memory 32g --zone r2 --label disk=ssd",
            "shoal plan --add-label a:disk=ssd --remove-label b:disk --format json",
            "shoal explain web.3 --format json",
            "shoal completion bash",
            "shoal version",
            "shoal exec web.2",
            "shoal exec -it -u root web.2 ls -lH --help",
            "shoal simulate run --hosts 10 --replicas 100 --kill 30%",
            "shoal config update site ./site.conf --signal HUP",
            "shoal import swarm",
            "shoal token rotate",
            "shoal token --single-use",
            "shoal volume force-promote db",
            "shoal up --hosts-scale-down-delay 5m",
            "shoal node add root@a",
            "shoal join --wait 1m a",
            "shoal run --rm -e A=1 web rails console -e test",
            "shoal deploy --no-deps web",
            "shoal down -v --remove-orphans -p shop",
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
    fn invalid_command_lines_are_rejected() {
        for line in [
            "shoal",
            "shoal service create",
            "shoal service create --replicas -1 x",
            "shoal service create --mode half x",
            "shoal service create --mount /a:/b x",
            "shoal service create --no-healthcheck --health-cmd x y",
            "shoal service scale web",
            "shoal service update --rollback --image nginx web",
            "shoal service update --rollback --replicas 3 web",
            "shoal service update --rollback --update-delay 1s web",
            "shoal service rm",
            "shoal join",
            "shoal node add",
            "shoal node update --availability gone n1",
            "shoal demo --nodes 1",
            "shoal plan --zone r1",
            "shoal plan --scale web",
            "shoal plan --add 0",
            "shoal explain",
            "shoal import",
            "shoal service create --secret target=x busybox",
            "shoal nonsense",
            "shoal down web",
            "shoal down -f other.yml",
            "shoal deploy --prune web",
        ] {
            assert!(!accepts(line), "{line}");
        }
    }
}
