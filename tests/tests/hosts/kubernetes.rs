//! The unmodified kubectl and helm. The commands are in `tests/kubernetes`.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::kubernetes::{Workstation, helms, steps};
use tests::load::Load;
use tests::registry::Registry;
use tests::{Options, Testbed, postgres, require, secs};

const TIMEOUT: Duration = secs(120);

#[test]
fn kubectl_runs_every_kind_through_any_node() -> Result<()> {
    // Rebalancing would replace a pod between two commands that name it.
    let flags = vec!["--rebalance=false".into(), "--allow-privileged=true".into()];
    let mut bed = Testbed::with(Options { flags, ..Options::hosts(2) })?;
    let workstation = Workstation::set_up(&mut bed)?;
    workstation.play(&bed, include_str!("../../kubernetes/workloads.txt"))?;
    workstation.play(&bed, include_str!("../../kubernetes/pods.txt"))?;
    workstation.play(&bed, include_str!("../../kubernetes/access.txt"))?;

    let targets =
        bed.hosts().iter().map(|host| Ok(SocketAddr::new(host.address().parse()?, 30080)));
    let pid = bed.host(0).engine_pid()?;
    let load = Load::with_timeout(pid, &targets.collect::<Result<Vec<_>>>()?, 2, secs(10))?;
    workstation.play(&bed, include_str!("../../kubernetes/rollouts.txt"))?;
    let report = load.stop()?;
    ensure!(
        report.errors.is_empty() && report.requests() > 0,
        "requests failed during the rollouts: {:?}",
        report.errors
    );

    workstation.play(&bed, include_str!("../../kubernetes/removal.txt"))?;
    bed.done()
}

#[test]
fn a_network_policy_admits_only_the_selected_clients() -> Result<()> {
    let mut bed = Testbed::with(Options::hosts(2))?;
    let workstation = Workstation::set_up(&mut bed)?;
    workstation.play(&bed, include_str!("../../kubernetes/policies.txt"))?;
    bed.done()
}

#[test]
fn a_wrong_pull_secret_does_not_replace_a_working_login() -> Result<()> {
    let mut bed = Testbed::with(Options::hosts(1))?;
    let workstation = Workstation::set_up(&mut bed)?;
    let registry = Registry::start(&bed, 0, &["team/app"], "ci", "right")?;
    registry.add_version(1);
    registry.add_version(2);
    let script = include_str!("../../kubernetes/pull-secrets.txt");
    workstation.play(&bed, &script.replace("REGISTRY", &registry.address()))?;
    bed.done()
}

#[test]
fn a_pod_reads_the_api_with_the_same_credentials_after_a_restart_of_shoal() -> Result<()> {
    let mut bed = Testbed::with(Options::hosts(1))?;
    let workstation = Workstation::set_up(&mut bed)?;
    workstation.play(&bed, include_str!("../../kubernetes/accounts.txt"))?;
    bed.host_mut(0).kill_shoal()?;
    bed.host_mut(0).start_shoal()?;
    workstation.play(&bed, "? sh as-pod --namespace bank get pod reader")?;
    bed.done()
}

#[test]
fn helm_releases_a_shop_that_survives_on_one_of_three_hosts() -> Result<()> {
    // Compressing a backup of the database's image is expensive, and every host has the image.
    let flags = vec!["--backup-images=false".into()];
    let mut bed = Testbed::with(Options { flags, ..Options::hosts(3) })?;
    let mut workstation = Workstation::set_up(&mut bed)?;
    for helm in helms() {
        workstation.helm = helm;
        workstation.play(&bed, include_str!("../../kubernetes/helm.txt"))?;
    }

    postgres::load_like_official(&bed, "postgres:18")?;
    workstation
        .play(&bed, "$ helm install shop ./shop --namespace shop --create-namespace --wait")?;
    let mut orders = Vec::new();
    for order in ["tea", "milk", "rice"] {
        orders.push(order);
        let script = include_str!("../../kubernetes/shop.txt");
        workstation
            .play(&bed, &script.replace("ORDERS", &orders.join(",")).replace("ORDER", order))?;
        if let [_] = bed.running_hosts()[..] {
            break;
        }
        // The database's host crashes, once another host has the order.
        let database = bed.running("shop_db_statefulset").first()?.0;
        let others =
            Vec::from_iter(bed.running_hosts().into_iter().filter(|host| *host != database));
        tests::wait_for("the order on the other hosts", TIMEOUT, || {
            let search = |host: &usize| {
                let script = format!(
                    "grep -rqs order-{order} {}/docker/volumes/shop_pvc.data-db-0/_data",
                    bed.host(*host).directory().display()
                );
                bed.host(*host).tool(&["sh", "-c", &script]).is_ok()
            };
            require(others.iter().all(search), "a standby copy lacks it")
        })?;
        bed.wait_copied("shop_pvc.data-db-0", others.len(), TIMEOUT)?;
        bed.crash(database)?;
        workstation.host = others[0];
    }
    workstation.play(
        &bed,
        "$ helm upgrade shop ./shop --namespace shop --set replicas=1 --wait\nREVISION: 2",
    )?;
    bed.done()
}

/// Each command of the script has the same output from both servers, unless a line below it explains the difference.
#[test]
fn responses_are_those_of_a_real_api_server() -> Result<()> {
    let mut bed = Testbed::up(1)?;
    let workstation = Workstation::set_up(&mut bed)?;
    let start = format!(
        "cd {}/workstation; PATH='{}' exec ./api-server",
        bed.directory().display(),
        std::env::var("PATH")?
    );
    bed.host(0).spawn("api-server", &["sh".to_owned(), "-c".to_owned(), start], &[])?;
    workstation.play(&bed, "? KUBECONFIG=real.kubeconfig; kubectl get --raw /readyz; kubectl get ns/kube-system ns/kube-public service/kubernetes")?;
    let mut problems = Vec::new();
    for step in steps(include_str!("../../kubernetes/comparison.txt")) {
        let run = |prefix: &str| workstation.run(&bed, &format!("{prefix}{}", step.command));
        let (own, real) = (run("")?, run("KUBECONFIG=real.kubeconfig; ")?);
        if (own == real) != step.expected.is_empty() || real.0 != (step.mark == '$') {
            problems.push(format!("{}\nshoal: {own:?}\n real: {real:?}", step.command));
        }
    }
    ensure!(problems.is_empty(), "the differences are not as listed:\n{}", problems.join("\n\n"));
    bed.done()
}
