//! The dashboard in a real browser: it shows hosts, stacks and what-if plans, follows logs, reports a crash alike on
//! every node, and escapes untrusted text.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::browser::Browser;
use tests::dashboard::Dashboard;
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, shoal, wait_for, words};

const TIMEOUT: Duration = secs(90);
const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
/// Container output that attempts script injection.
const MARKUP: &str = "<script>document.title='taken over'</script><img src=x onerror=\"document.title='taken over'\">";

#[test]
fn dashboard_shows_cluster_state_and_what_if_plans() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    let print = format!(
        "echo '{}'; while sleep 1; do echo tick $((n += 1)).; done",
        MARKUP.replace('\'', "'\\''")
    );
    bed.host(0).docker_by_shoal_with(&words(
        "service create --detach --name web --label com.docker.stack.namespace=shop \
         --replicas 3 --stop-signal SIGKILL {} sh -c {}",
        &[BUSYBOX, &print],
    ))?;
    let never = words(
        "service create --detach --name never --constraint node.labels.no==where {}",
        &[BUSYBOX],
    );
    bed.host(1).docker_by_shoal_with(&never)?;
    bed.wait_running("web", 3, TIMEOUT)?;

    let binary = shoal::find_binary().context("no shoal binary")?;
    let dashboard = Dashboard::open(&binary, &bed.host(0).shoal_api().url())?;
    let browser = Browser::open(bed.directory(), 1280, 900)?;
    // Without the key, the page loads but shows no data.
    browser.navigate(dashboard.address.split('#').next().unwrap_or_default())?;
    wait_text(&browser, "#summary", "including its key")?;
    browser.navigate(&dashboard.address)?;
    wait_text(&browser, "#summary", "3 of 3 hosts up, 1 of 2 services healthy")?;
    wait_text(&browser, "#services", "no suitable node")?;
    wait_text(&browser, "#services tbody", "shop")?;
    wait_text(&browser, "#services tbody", BUSYBOX)?;
    wait_text(&browser, "#problems", "service never: 0 of 1 replicas running")?;
    // Usage percentages need two samples.
    wait_text(&browser, "#hosts .host:nth-child(2)", "%")?;
    let squares = "return document.querySelectorAll('.squares i').length";
    ensure!(browser.run(squares)? == 3);
    ensure!(browser.run("return location.href")?.as_str().is_some_and(|url| !url.contains("key")));
    if let Some(dir) = std::env::var_os("SHOAL_SCREENSHOTS") {
        std::thread::sleep(secs(6));
        std::fs::write(std::path::Path::new(&dir).join("dashboard.png"), browser.screenshot()?)?;
    }

    browser.click("#hosts .host:nth-child(3) [data-action=whatIf]")?;
    wait_text(&browser, "#what-if", "If h2 died now")?;
    wait_text(&browser, "#hosts .lost", "→ h")?;
    wait_text(&browser, "#hosts", "+ web.")?;
    let arrows = "return document.querySelectorAll('#arrows .route').length";
    ensure!(browser.run(arrows)? == 1);
    browser.press(ESCAPE)?;
    ensure!(browser.run(arrows)? == 0);

    browser.click("#hosts .host:nth-child(3) [data-action=showHost]")?;
    wait_text(&browser, "#panel", "linux/")?;
    wait_text(&browser, "#panel .charts", "100%")?;
    close_panel(&browser)?;

    // Filter and search using only the keyboard.
    browser.press("/web")?;
    ensure!(browser.run("return document.querySelectorAll('#services .link').length")? == 1);
    browser.press(&format!("{TAB}{ENTER}"))?;
    for replica in ["web.1 <script>", "web.2 <script>", "web.3 <script>"] {
        wait_text(&browser, "#log-lines", replica)?;
    }
    ensure!(
        browser.run("return document.title")? == "shoal",
        "a container's output became part of the page"
    );
    // Search for a line that has not been written yet.
    let log = browser.text("#log-lines")?;
    let ticks = log.split("tick ").filter_map(|rest| rest.split('.').next()?.parse::<u32>().ok());
    let future = format!("tick {}.", ticks.max().unwrap_or(0) + 3);
    browser.press(&format!("/{future}"))?;
    wait_text(&browser, "#log-lines mark", &future)?;
    ensure!(!browser.text("#log-lines")?.contains("<script>"), "the search hides no lines");
    close_panel(&browser)?;

    browser.resize(390, 800)?;
    let fits = "return document.documentElement.scrollWidth <= window.innerWidth";
    ensure!(browser.run(fits)? == true, "on a phone the page is wider than the screen");

    bed.crash(2)?;
    wait_text(&browser, "#summary", "2 of 3 hosts up")?;
    wait_text(&browser, "#hosts .down", "h2")?;
    wait_text(&browser, "#events", "h2 failed; web.")?;
    wait_text(&browser, "#events", "h2 joined the cluster")?;
    wait_text(&browser, "#summary", "1 of 2 services healthy")?;
    // The other node serves the same events, including their times.
    let events = browser.text("#events")?;
    ensure!(events.contains(" restarted on h"), "{events}");
    let other = Dashboard::open(&binary, &bed.host(1).shoal_api().url())?;
    browser.navigate(&other.address)?;
    wait_text(&browser, "#summary", "via h1")?;
    wait_text(&browser, "#events", &events)?;
    drop(other);
    drop(browser);
    drop(dashboard);
    bed.done()
}

fn close_panel(browser: &Browser) -> Result<()> {
    wait_for("the panel to close", secs(20), || {
        // The first Escape only clears a search field.
        let open = browser
            .press(ESCAPE)
            .and_then(|()| browser.run("return document.querySelector('#panel').open"));
        require(open.as_ref().is_ok_and(|open| open == false), format!("{open:?}"))
    })
}

/// Waits until an element shows a text.
fn wait_text(browser: &Browser, selector: &str, text: &str) -> Result<()> {
    wait_for(&format!("{selector} to show '{text}'"), TIMEOUT, || {
        let shown = browser.text(selector)?;
        require(shown.contains(text), shown)
    })
}
