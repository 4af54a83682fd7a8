//! ACME certificates on real hosts: one order per name, every host answers challenges and serves the certificate, and
//! losing the ordering host loses nothing.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::acme_ca::{AcmeCa, HoldingProxy, HttpsResponse};
use tests::image::BUSYBOX;
use tests::{Testbed, secs, wait_for};

/// Number of hosts that run shoal. The CA runs on one additional host.
const HOSTS: usize = 3;
const SERVER: &str = "mkdir /www; echo hello > /www/index.html; exec httpd -f -p 81 -h /www";

fn up() -> Result<(Testbed, AcmeCa)> {
    let mut bed = Testbed::up(HOSTS + 1)?;
    let ca = AcmeCa::start(&bed, HOSTS)?;
    for index in 0..HOSTS {
        let mut flags = ca.flags();
        flags.extend(["--http=:80".to_owned(), "--https=:443".to_owned()]);
        bed.host_mut(index).shoal_settings().flags = flags;
    }
    bed.shoal_up(HOSTS)?;
    Ok((bed, ca))
}

fn serve(bed: &Testbed, service: &str, name: &str, labels: &[&str]) -> Result<()> {
    let rule = format!("traefik.http.routers.{service}.rule=Host(`{name}`)");
    let resolver = format!("traefik.http.routers.{service}.tls.certresolver=le");
    let port = format!("traefik.http.services.{service}.loadbalancer.server.port=81");
    let mut args = vec!["service", "create", "--detach", "--name", service, "--mode", "global"];
    for label in
        ["traefik.enable=true", &rule, &resolver, &port].into_iter().chain(labels.iter().copied())
    {
        args.extend(["--label", label]);
    }
    args.extend(["--stop-signal", "SIGKILL", BUSYBOX, "sh", "-c", SERVER]);
    bed.host(0).docker_by_shoal_with(&args)?;
    Ok(())
}

/// Waits until all `hosts` serve `name` over HTTPS with the same CA-signed certificate, and `accept` holds for it.
fn wait_served(
    bed: &Testbed,
    ca: &AcmeCa,
    hosts: &[usize],
    name: &str,
    accept: impl Fn(&[u8]) -> bool,
) -> Result<Vec<u8>> {
    wait_for(&format!("HTTPS for {name}"), secs(120), || {
        let mut responses: Vec<HttpsResponse> = Vec::new();
        for host in hosts {
            let response = ca.get(bed.host(*host).address(), name);
            responses.push(response.with_context(|| format!("host {host}"))?);
        }
        let first =
            responses.first().map(|response| response.certificate.clone()).unwrap_or_default();
        let same = responses.iter().all(|response| response.certificate == first);
        if same && accept(&first) { Ok(first) } else { bail!("unexpected certificate") }
    })
}

/// Returns the entry of `shoal status` for a name's certificate.
fn status(bed: &Testbed, host: usize, name: &str) -> Result<Value> {
    let status = bed.host(host).shoal_json(["status"])?;
    let all = status["certificates"].as_array().context("no certificates in the status")?;
    let item = all.iter().find(|item| item["name"] == name);
    item.cloned().with_context(|| format!("no entry for {name} in {all:?}"))
}

#[test]
fn one_order_serves_all_hosts_and_survives_loss_of_the_ordering_host() -> Result<()> {
    let (mut bed, ca) = up()?;
    let addresses: Vec<String> =
        (0..HOSTS).map(|index| bed.host(index).address().to_owned()).collect();
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    ca.set_dns("shop.example", &addresses)?;
    serve(&bed, "shop", "shop.example", &[])?;
    let first = wait_served(&bed, &ca, &[0, 1, 2], "shop.example", |_| true)?;
    ensure!(ca.orders()? == 1, "{} orders for one name", ca.orders()?);
    let secrets = bed.host(1).docker_by_shoal(["secret", "ls", "--quiet"])?;
    ensure!(secrets.trim().is_empty(), "keys are shown among the secrets: {secrets}");

    // The ordering host is lost while the CA is validating the challenge.
    let proxy = HoldingProxy::open(&ca)?;
    ca.set_dns("late.example", &[bed.host(HOSTS).address()])?;
    serve(&bed, "late", "late.example", &[])?;
    wait_for("the CA to start validation", secs(60), || {
        ensure!(proxy.has_pending(), "{:?}", status(&bed, 0, "late.example"));
        Ok(())
    })?;
    let orders = status(&bed, 0, "late.example")?["ordered_by"].as_str().map(str::to_owned);
    let lost = (0..HOSTS).find(|index| Some(bed.host(*index).name()) == orders);
    let Some(lost) = lost else { bail!("no host is ordering: {orders:?}") };
    bed.unplug(lost)?;
    let survivors: Vec<usize> = (0..HOSTS).filter(|index| *index != lost).collect();
    proxy.forward_to(&ca, bed.host(survivors[0]).address())?;
    bed.crash(lost)?;
    wait_served(&bed, &ca, &survivors, "late.example", |_| true)?;
    ensure!(ca.orders()? == 2, "no other node resumed the existing order");

    // Issued certificates are on disk and survive a crash of all hosts.
    bed.crash_together(&survivors)?;
    bed.restart_together(&[0, 1, 2])?;
    wait_served(&bed, &ca, &[0, 1, 2], "shop.example", |now| now == first)?;
    let late = wait_served(&bed, &ca, &[0, 1, 2], "late.example", |_| true)?;
    ensure!(ca.orders()? == 2, "a restart caused a new order");
    expiring_certificates_are_renewed_once(
        &mut bed,
        &ca,
        [("shop.example", first), ("late.example", late)],
    )?;
    bed.done()
}

fn expiring_certificates_are_renewed_once(
    bed: &mut Testbed,
    ca: &AcmeCa,
    issued: [(&str, Vec<u8>); 2],
) -> Result<()> {
    restart_near_expiry(bed, &[0, 1, 2])?;
    for (name, old) in issued {
        wait_served(bed, ca, &[0, 1, 2], name, |now| now != old)?;
    }
    // By that clock the new certificates are due for renewal too, which must not cause a loop.
    tests::holds_for("one renewal of each", secs(15), || match ca.orders() {
        Ok(4) => Ok(()),
        other => bail!("{other:?} orders"),
    })
}

#[test]
fn a_wildcard_is_issued_and_renewed_without_port_80_although_the_ordering_host_is_lost()
-> Result<()> {
    let mut bed = Testbed::up(3)?;
    let ca = AcmeCa::start(&bed, 2)?;
    let flags = [ca.flags(), ca.dns_hook_flags()?, vec!["--https=:443".to_owned()]].concat();
    for index in 0..2 {
        bed.host_mut(index).shoal_settings().flags.clone_from(&flags);
    }
    bed.shoal_up(2)?;
    serve(
        &bed,
        "shop",
        "www.shop.example",
        &["traefik.http.routers.shop.tls.domains[0].main=*.shop.example"],
    )?;
    let present =
        wait_for("the hook to hang", secs(120), || ca.dns_hook_calls()?.pop().context("no call"))?;
    let lost = usize::from(status(&bed, 0, "*.shop.example")?["ordered_by"] == bed.host(1).name());
    wait_for("the order to reach the other host", secs(60), || {
        let entry = status(&bed, 1 - lost, "*.shop.example")?;
        ensure!(entry["in_progress"] == true, "{entry}");
        Ok(())
    })?;
    bed.crash(lost)?;
    let survivor = [1 - lost];
    let first = wait_served(&bed, &ca, &survivor, "www.shop.example", |_| true)?;
    ensure!(ca.orders()? == 1, "the order was not resumed, or the covered name has its own");
    wait_for("the record's cleanup", secs(60), || {
        let calls = ca.dns_hook_calls()?;
        ensure!(calls.contains(&present.replacen("present", "cleanup", 1)), "{calls:?}");
        Ok(())
    })?;
    restart_near_expiry(&mut bed, &survivor)?;
    wait_served(&bed, &ca, &survivor, "www.shop.example", |now| now != first)?;
    bed.done()
}

/// A certificate is valid for five years. Advances shoal's clock by four, but not the CA's.
fn restart_near_expiry(bed: &mut Testbed, hosts: &[usize]) -> Result<()> {
    let library = faketime_library()?;
    for &index in hosts {
        let host = bed.host_mut(index);
        let pid = host.shoal_process().context("shoal is not running")?.pid;
        ensure!(
            std::fs::read_to_string(format!("/proc/{pid}/maps"))?.contains("/libc.so"),
            "libfaketime cannot change the clock of a static binary: run this test without SHOAL_BIN"
        );
        host.stop_shoal()?;
        let env = [
            ("LD_PRELOAD", library.as_str()),
            ("FAKETIME", "+1460d"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        host.shoal_settings().env =
            env.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    }
    for &index in hosts {
        bed.host_mut(index).start_shoal()?;
    }
    Ok(())
}

/// Returns the path of libfaketime.
fn faketime_library() -> Result<String> {
    let dirs = std::fs::read_dir("/usr/lib")?.flatten().map(|entry| entry.path());
    let found = dirs.map(|dir| dir.join("faketime/libfaketime.so.1"));
    let found = found.into_iter().find(|path| Path::exists(path));
    let found = found.context("no libfaketime: apt-get install libfaketime (tests/run does it)")?;
    Ok(found.display().to_string())
}
