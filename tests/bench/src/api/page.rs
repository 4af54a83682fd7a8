//! Measures the dashboard in a real browser: the time to a complete first render, and the time of each refresh.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tests::browser::Browser;
use tests::dashboard::Dashboard;
use tests::secs;

use super::{Arguments, row};

/// Number of page loads.
const PAGE_LOADS: usize = 5;
/// Number of timed refreshes.
const REFRESHES: usize = 10;
const TIMEOUT: Duration = secs(120);
/// Records the time from each refresh's first request to its last DOM change.
const WATCH: &str = "
    window.took = [];
    let last = 0;
    new MutationObserver(() => {
        const asked = performance.getEntriesByType('resource').filter(one => one.name.endsWith('/overview')).at(-1);
        if (asked.startTime !== last) window.took.push(0);
        last = asked.startTime;
        window.took[window.took.length - 1] = performance.now() - last;
    }).observe(document.body, { subtree: true, childList: true, characterData: true, attributes: true });";

pub(crate) fn measure(
    arguments: &Arguments,
    shoal: &Path,
    socket: &Path,
    dir: &Path,
) -> Result<()> {
    let dashboard = Dashboard::open(shoal, &format!("unix://{}", socket.display()))?;
    let browser = Browser::open(dir, 1280, 900)?;
    let (nodes, services) = (arguments.nodes, arguments.services);
    let all = format!("{nodes} of {nodes} hosts up, {services} of {services} services healthy");
    let complete = format!(
        "return document.querySelectorAll('.squares i').length == {} && \
         document.querySelector('#summary').textContent.startsWith({all:?}) ? performance.now() : null",
        services * arguments.replicas
    );
    let mut opened = Vec::new();
    for _ in 0..PAGE_LOADS {
        browser.navigate("about:blank")?;
        browser.navigate(&dashboard.address)?;
        opened.push(time_until(&browser, &complete)?);
    }
    browser.run(WATCH)?;
    let enough = format!("return window.took.length >= {REFRESHES} ? window.took : null");
    let start = Instant::now();
    let took = loop {
        let took = browser.run(&enough)?;
        if let Some(took) = took.as_array() {
            break took.iter().filter_map(milliseconds).collect::<Vec<Duration>>();
        }
        ensure!(start.elapsed() < TIMEOUT, "the dashboard does not refresh");
        std::thread::sleep(Duration::from_millis(500));
    };
    row("dashboard in a browser, first complete render", &opened, false);
    row("dashboard refresh", &took, false);
    Ok(())
}

/// Waits for `condition` and returns the time since navigation, by the page's clock.
fn time_until(browser: &Browser, condition: &str) -> Result<Duration> {
    let start = Instant::now();
    loop {
        if let Some(at) = milliseconds(&browser.run(condition)?) {
            return Ok(at);
        }
        let seen = || browser.text("#summary").unwrap_or_default();
        ensure!(start.elapsed() < TIMEOUT, "the page shows only '{}'", seen());
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn milliseconds(value: &serde_json::Value) -> Option<Duration> {
    value.as_f64().map(|ms| Duration::from_secs_f64(ms / 1000.0))
}
