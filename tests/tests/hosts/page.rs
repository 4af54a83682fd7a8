//! The dashboard in a real browser: it shows hosts, replicas and what-if plans, reflects a crash, and escapes untrusted
//! text.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::browser::Browser;
use tests::dashboard::Dashboard;
use tests::image::BUSYBOX;
use tests::{Testbed, secs, shoal, wait_for};

const TIMEOUT: Duration = secs(90);
const ESCAPE: &str = "\u{e00c}";
/// Container output that attempts script injection.
const MARKUP: &str = "<script>document.title='taken over'</script><img src=x onerror=\"document.title='taken over'\">";

#[test]
fn dashboard_shows_cluster_state_and_what_if_plans() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up_all()?;
    let print = format!("echo '{}'; exec sleep 1d", MARKUP.replace('\'', "'\\''"));
    bed.host(0).docker_by_shoal([
        "service",
        "create",
        "--detach",
        "--name",
        "web",
        "--replicas",
        "3",
        "--stop-signal",
        "SIGKILL",
        BUSYBOX,
        "sh",
        "-c",
        &print,
    ])?;
    let never = [
        "service",
        "create",
        "--detach",
        "--name",
        "never",
        "--constraint",
        "node.labels.no==where",
        BUSYBOX,
    ];
    bed.host(1).docker_by_shoal(never)?;
    bed.wait_running("web", 3, TIMEOUT)?;

    let binary = shoal::find_binary().context("no shoal binary")?;
    let dashboard = Dashboard::open(&binary, &bed.host(0).shoal_api().url())?;
    let browser = Browser::open(bed.directory(), 1280, 900)?;
    // Without the key, the page loads but shows no data.
    browser.navigate(dashboard.address.split('#').next().unwrap_or_default())?;
    wait_text(&browser, "#summary", "with its key")?;
    browser.navigate(&dashboard.address)?;
    wait_text(&browser, "#summary", "3 of 3 hosts up, 1 of 2 services whole")?;
    wait_text(&browser, "#services", "no suitable node")?;
    // Usage percentages need two samples.
    wait_text(&browser, "#hosts .host:nth-child(2)", "%")?;
    let squares = "return document.querySelectorAll('.squares span').length";
    ensure!(browser.run(squares)? == 3);
    ensure!(browser.run("return location.href")?.as_str().is_some_and(|url| !url.contains("key")));
    if let Some(dir) = std::env::var_os("SHOAL_SCREENSHOTS") {
        std::thread::sleep(secs(6));
        std::fs::write(std::path::Path::new(&dir).join("dashboard.png"), browser.screenshot()?)?;
    }

    browser.click("#hosts .host:nth-child(3)")?;
    wait_text(&browser, "#panel", "If h2 died now")?;
    wait_text(&browser, "#panel", "starts on h")?;
    browser.press(ESCAPE)?;
    wait_for("the panel to close", secs(20), || {
        let open = browser.run("return document.querySelector('#panel').open");
        if open.as_ref().is_ok_and(|open| open == false) {
            Ok(())
        } else {
            Err(format!("{open:?}"))
        }
    })?;
    // Search using only the keyboard.
    browser.press("/web")?;
    let shown =
        "return [...document.querySelectorAll('#services tr')].filter(row => !row.hidden).length";
    ensure!(browser.run(shown)? == 1);
    browser.click("#services tr:not([hidden]) button")?;
    wait_text(&browser, "#panel", "last hour")?;
    for replica in ["web.1  <script>", "web.2  <script>", "web.3  <script>"] {
        wait_text(&browser, "#panel", replica)?;
    }
    ensure!(
        browser.run("return document.title")? == "shoal",
        "a container's output became part of the page"
    );
    browser.press(ESCAPE)?;

    browser.resize(390, 800)?;
    let fits = "return document.documentElement.scrollWidth <= window.innerWidth";
    ensure!(browser.run(fits)? == true, "on a phone the page is wider than the screen");

    bed.crash(2)?;
    wait_text(&browser, "#summary", "2 of 3 hosts up")?;
    wait_text(&browser, "#hosts .away", "h2")?;
    wait_text(&browser, "#summary", "1 of 2 services whole")?;
    drop(browser);
    drop(dashboard);
    bed.done()
}

/// Waits until an element shows a text.
fn wait_text(browser: &Browser, selector: &str, text: &str) -> Result<()> {
    wait_for(&format!("{selector} to show '{text}'"), TIMEOUT, || {
        let shown = browser.text(selector).map_err(|error| format!("{error:#}"))?;
        if shown.contains(text) { Ok(()) } else { Err(shown) }
    })?;
    Ok(())
}
