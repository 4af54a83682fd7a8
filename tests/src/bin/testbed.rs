//! `testbed`: manual control of a cluster of real Docker hosts on this machine.
//!
//! `testbed up 5` starts a cluster and prints how to use it; `testbed down` removes it. In between, hosts can be
//! crashed, frozen and partitioned. Each invocation finds the testbed through its state file.
#![allow(clippy::print_stdout, reason = "command-line tool")]

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use tests::machines::{Architecture, Machines};
use tests::{
    Families, Nat, Options, Power, Site, Testbed, cluster_endurance, guard, removal, run, shoal,
};

/// Create, break and remove real Docker hosts on this machine.
#[derive(Parser)]
#[command(name = "testbed", version)]
struct Arguments {
    /// Name of the testbed; several can run at once.
    #[arg(long, global = true, default_value = "hand", env = "TESTBED")]
    bed: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Start hosts, each with shoal if its binary is found.
    Up {
        hosts: usize,
        /// The shoal binary [default: the newest in target/{release,quick,debug}].
        #[arg(long)]
        shoal: Option<PathBuf>,
        /// Start only the engines.
        #[arg(long, conflicts_with = "shoal")]
        no_shoal: bool,
        /// Start fresh servers instead: with systemd and without shoal. Until it reboots, each accepts the others' root over ssh.
        #[arg(long, conflicts_with = "shoal")]
        systemd: bool,
        /// Passed to `shoal up`: local, lan or wan.
        #[arg(long)]
        profile: Option<String>,
        /// Zone of each host in turn: --zone a --zone a --zone b.
        #[arg(long = "zone")]
        zones: Vec<String>,
        /// Put shoal's data on a separate disk of this size on each host.
        #[arg(long, value_name = "MIB")]
        disk: Option<u32>,
        /// Keep containers running when dockerd exits.
        #[arg(long)]
        live_restore: bool,
        /// Use cgroup v2, and a current engine with the containerd image store.
        #[arg(long)]
        current: bool,
        /// Give each host a second interface, eth1, on a private network.
        #[arg(long)]
        private_network: bool,
        /// The address families of the hosts.
        #[arg(long, value_enum, default_value_t)]
        families: Families,
        #[command(flatten)]
        sites: Sites,
    },
    /// Start engines only, in a uniquely named testbed that is removed when this process exits or is killed.
    Hold { hosts: usize },
    /// Run all kinds of workloads through a seeded schedule of faults and operations, in a testbed of its own.
    Endurance(cluster_endurance::Arguments),
    /// Boot a virtual machine with Debian 13 for each architecture that is named, instead of hosts.
    Machines {
        #[arg(required = true)]
        architectures: Vec<Architecture>,
    },
    /// Remove everything.
    Down,
    /// Show the hosts and how to use them.
    Status,
    /// Kill hosts without warning.
    Crash {
        #[arg(required = true)]
        hosts: Vec<usize>,
    },
    /// Start crashed hosts again.
    Restart {
        #[arg(required = true)]
        hosts: Vec<usize>,
    },
    /// Stop every process of hosts (SIGSTOP).
    Freeze {
        #[arg(required = true)]
        hosts: Vec<usize>,
    },
    /// Resume frozen hosts [default: all].
    Thaw { hosts: Vec<usize> },
    /// Partition groups of hosts from each other: `cut 0,1 2`.
    Cut {
        #[arg(required = true, num_args = 2..)]
        groups: Vec<String>,
        /// Only drop packets from the first group to the second.
        #[arg(long)]
        one_way: bool,
    },
    /// Drop this percentage of all packets.
    Loss { percent: u8 },
    /// Remove all partitions and packet loss.
    Heal,
    /// Make a host's router forget its mappings.
    RebootRouter { host: usize },
    /// Give a host's router another public address.
    ReaddressRouter { host: usize },
    /// Run a shell or a command on a host.
    Shell {
        host: usize,
        #[arg(trailing_var_arg = true)]
        command: Vec<String>,
    },
    /// Run the shoal command line on a host.
    Shoal {
        host: usize,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Send SIGKILL to shoal only.
    KillShoal { host: usize },
    /// Start shoal on a host where it is not running.
    StartShoal { host: usize },
    /// Make a host's engine hang (SIGSTOP of dockerd alone).
    HangEngine { host: usize },
    /// Resume a hung engine.
    UnhangEngine { host: usize },
    /// Remove testbeds left behind by killed processes.
    Sweep,
    /// Internal: remove a test's testbed when the test process exits.
    #[command(hide = true)]
    Guard { directory: PathBuf },
}

#[derive(clap::Args)]
struct Sites {
    /// Put hosts behind a router with cone NAT, once for each site: --cone 1,2 --cone 3.
    #[arg(long, value_name = "HOSTS")]
    cone: Vec<String>,
    /// Like --cone, with symmetric NAT.
    #[arg(long, value_name = "HOSTS")]
    symmetric: Vec<String>,
    /// Delay of each router's uplink, in each direction.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    delay: u32,
}

impl Sites {
    fn parse(&self) -> Result<Vec<Site>> {
        let cone = self.cone.iter().map(|hosts| (Nat::Cone, hosts));
        let symmetric = self.symmetric.iter().map(|hosts| (Nat::Symmetric, hosts));
        cone.chain(symmetric)
            .map(|(nat, hosts)| Ok(Site { nat, hosts: indices(hosts)?, delay_ms: self.delay }))
            .collect()
    }
}

fn main() -> Result<()> {
    let Arguments { bed, action } = Arguments::parse();
    match action {
        Action::Up {
            hosts,
            shoal,
            no_shoal,
            systemd,
            profile,
            zones,
            disk,
            live_restore,
            current,
            private_network,
            families,
            sites,
        } => {
            let sites = sites.parse()?;
            let options = Options {
                hosts,
                name: Some(bed),
                shoal,
                profile,
                zones,
                disk_mib: disk,
                live_restore,
                systemd,
                current_hosts: if current { hosts } else { 0 },
                public: !sites.is_empty(),
                private_network,
                families,
                sites,
                ..Options::default()
            };
            up(options, no_shoal || systemd)
        }
        Action::Hold { hosts } => hold(hosts),
        Action::Endurance(arguments) => cluster_endurance::run(&arguments),
        Action::Machines { architectures } => {
            let machines = Machines::start(&architectures, Some(&bed))?;
            (0..architectures.len()).try_for_each(|index| machines.wait_booted(index))?;
            machines.keep()
        }
        Action::Sweep => {
            let swept = removal::sweep()?;
            println!("removed {} abandoned testbeds: {}", swept.len(), swept.join(" "));
            Ok(())
        }
        Action::Guard { directory } => guard::run(&directory),
        Action::Down => {
            Testbed::open(&bed)?.done()?;
            println!("removed testbed {bed}");
            Ok(())
        }
        Action::Status => {
            show(&Testbed::open(&bed)?);
            Ok(())
        }
        other => apply(Testbed::open(&bed)?, other),
    }
}

fn up(mut options: Options, no_shoal: bool) -> Result<()> {
    let found = options.shoal.take().or_else(shoal::find_binary);
    options.shoal = if no_shoal { None } else { found };
    let (with_shoal, with_ssh) = (options.shoal.is_some(), options.systemd);
    let mut bed = Testbed::with(options)?;
    if with_shoal {
        bed.shoal_up_all()?;
    }
    if with_ssh {
        share_ssh_key(&bed)?;
    }
    show(&bed);
    bed.keep()
}

fn share_ssh_key(bed: &Testbed) -> Result<()> {
    let key = bed.directory().join("key");
    let path = key.to_string_lossy();
    run::tool(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &path])?;
    for host in bed.hosts() {
        host.serve_openssh(&key.with_extension("pub"))?;
        host.tool(&["install", "-m", "600", &path, "/root/.ssh/id_ed25519"])?;
    }
    Ok(())
}

fn hold(hosts: usize) -> Result<()> {
    let bed = Testbed::up(hosts)?;
    show(&bed);
    println!("\nrunning until this process exits (Ctrl-C)");
    loop {
        std::thread::park();
    }
}

fn apply(mut bed: Testbed, action: Action) -> Result<()> {
    match action {
        Action::Crash { hosts } => bed.crash_together(&hosts)?,
        Action::Restart { hosts } => hosts.into_iter().try_for_each(|host| bed.restart(host))?,
        Action::Freeze { hosts } => hosts.into_iter().try_for_each(|host| bed.freeze(host))?,
        Action::Thaw { hosts } => {
            let frozen = bed.hosts().iter().filter(|host| host.power() == Power::Frozen);
            let all = frozen.map(|host| host.index()).collect();
            let hosts = if hosts.is_empty() { all } else { hosts };
            hosts.into_iter().try_for_each(|host| bed.thaw(host))?;
        }
        Action::Cut { groups, one_way } => {
            let groups: Vec<Vec<usize>> =
                groups.iter().map(|group| indices(group)).collect::<Result<_>>()?;
            let groups: Vec<&[usize]> = groups.iter().map(Vec::as_slice).collect();
            match (one_way, groups.as_slice()) {
                (true, [from, to]) => bed.partition_one_way(from, to)?,
                (true, _) => bail!("--one-way takes two groups: from, to"),
                (false, groups) => bed.partition(groups)?,
            }
        }
        Action::Loss { percent } => bed.set_loss(percent)?,
        Action::Heal => bed.heal()?,
        Action::RebootRouter { host } => bed.reboot_router(host)?,
        Action::ReaddressRouter { host } => bed.readdress_router(host)?,
        Action::Shell { host, command } => return shell(&bed, host, command),
        Action::Shoal { host, arguments } => {
            let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
            print!("{}", bed.host(checked(&bed, host)?).shoal_with(&args)?);
            return Ok(());
        }
        Action::KillShoal { host } => change(&mut bed, host)?.kill_shoal()?,
        Action::StartShoal { host } => change(&mut bed, host)?.start_shoal()?,
        Action::HangEngine { host } => change(&mut bed, host)?.hang_engine()?,
        Action::UnhangEngine { host } => change(&mut bed, host)?.unhang_engine()?,
        Action::Up { .. }
        | Action::Hold { .. }
        | Action::Endurance(_)
        | Action::Machines { .. }
        | Action::Down
        | Action::Status
        | Action::Sweep
        | Action::Guard { .. } => {
            bail!("this command is handled in `main`")
        }
    }
    bed.save()?;
    show(&bed);
    Ok(())
}

fn shell(bed: &Testbed, host: usize, command: Vec<String>) -> Result<()> {
    let host = bed.host(checked(bed, host)?);
    let command = if command.is_empty() { vec!["sh".to_string()] } else { command };
    let args: Vec<&str> = command.iter().map(String::as_str).collect();
    let line = host.command_line(&args)?;
    let failed =
        Command::new(&line[0]).args(&line[1..]).env("DOCKER_HOST", host.engine().url()).exec();
    Err(failed).context("cannot start nsenter")
}

fn show(bed: &Testbed) {
    println!("testbed {} in {}", bed.name(), bed.directory().display());
    if let Ok(faults) = bed.faults() {
        println!("network faults: {faults}");
    }
    for host in bed.hosts() {
        let shoal = match host.shoal_process() {
            Some(process) => format!("shoal is pid {}", process.pid),
            None => "no shoal".to_string(),
        };
        println!("\n{} {} {:?}, {shoal}", host.name(), host.address(), host.power());
        if let Ok(enter) = host.enter() {
            println!("  export DOCKER_HOST={}    # its engine", host.engine().url());
            if host.shoal_process().is_some() {
                println!("  export DOCKER_HOST={}    # its shoal node", host.shoal_api().url());
            }
            println!("  {} sh", enter.join(" "));
        }
    }
    println!("\ntestbed crash 2 | restart 2 | freeze 1 | thaw | cut 0,1 2 | loss 5 | heal | down");
}

fn change(bed: &mut Testbed, host: usize) -> Result<&mut tests::Host> {
    let host = checked(bed, host)?;
    Ok(bed.host_mut(host))
}

fn checked(bed: &Testbed, host: usize) -> Result<usize> {
    let hosts = bed.hosts().len();
    if host >= hosts {
        bail!("there is no h{host}: the testbed has h0 to h{}", hosts - 1);
    }
    Ok(host)
}

fn indices(group: &str) -> Result<Vec<usize>> {
    let numbers = group.split(',').map(|word| word.trim_start_matches('h').parse());
    numbers
        .collect::<Result<_, _>>()
        .with_context(|| format!("{group:?} is not a list of hosts like 0,1"))
}
