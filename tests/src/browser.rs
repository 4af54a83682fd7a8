//! Drives Debian's chromium through the WebDriver protocol.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::prerequisites;
use crate::wait::{secs, wait_for};

/// Browser startup can be slow on a busy machine.
const START_TIMEOUT: Duration = secs(120);
const RESPONSE_TIMEOUT: Duration = secs(60);
/// The JSON key of a WebDriver element reference.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser window, closed on drop.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    at: SocketAddr,
    session: String,
}

impl Browser {
    /// Opens a window of the given size. The browser writes its profile and all other files to `dir`.
    pub fn open(dir: &Path, width: u32, height: u32) -> Result<Browser> {
        let program = prerequisites::find("chromedriver").context(
            "chromedriver is not on PATH: apt-get install chromium-driver (tests/run does it)",
        )?;
        // The port was free a moment ago, and no other process is told about it.
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let driver = Command::new(program)
            .arg(format!("--port={port}"))
            .env("HOME", dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("starting chromedriver")?;
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut browser = Browser { driver, at, session: String::new() };
        wait_for("chromedriver to respond", START_TIMEOUT, || {
            exchange(at, "GET", "/status", None).map(drop)
        })?;
        let profile = format!("--user-data-dir={}", dir.join("browser").display());
        // The tests run as root, which Chromium's sandbox does not support.
        let flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"];
        let flags: Vec<&str> = flags.into_iter().chain([profile.as_str()]).collect();
        let options =
            json!({ "goog:chromeOptions": { "args": flags }, "acceptInsecureCerts": true });
        let made = exchange(
            at,
            "POST",
            "/session",
            Some(&json!({ "capabilities": { "alwaysMatch": options } })),
        )?;
        browser.session = made["sessionId"].as_str().context("no session")?.to_owned();
        browser.resize(width, height)?;
        Ok(browser)
    }

    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        exchange(self.at, method, &format!("/session/{}{path}", self.session), body)
    }

    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let size = json!({ "width": width, "height": height });
        self.request("POST", "/window/rect", Some(&size)).map(drop)
    }

    pub fn navigate(&self, url: &str) -> Result<()> {
        self.request("POST", "/url", Some(&json!({ "url": url }))).map(drop)
    }

    /// Runs a script and returns its result.
    pub fn run(&self, script: &str) -> Result<Value> {
        self.request("POST", "/execute/sync", Some(&json!({ "script": script, "args": [] })))
    }

    /// Returns the rendered text of the first element that matches `selector`.
    pub fn text(&self, selector: &str) -> Result<String> {
        let found =
            self.run(&format!("return document.querySelector({selector:?})?.innerText ?? ''"))?;
        Ok(found.as_str().unwrap_or_default().to_owned())
    }

    fn element(&self, selector: &str) -> Result<String> {
        let locator = json!({ "using": "css selector", "value": selector });
        let found = self.request("POST", "/element", Some(&locator))?;
        Ok(found[ELEMENT].as_str().context("no element")?.to_owned())
    }

    /// Clicks like a user would: hidden or covered elements cannot be clicked.
    pub fn click(&self, selector: &str) -> Result<()> {
        let element = self.element(selector)?;
        self.request("POST", &format!("/element/{element}/click"), Some(&json!({}))).map(drop)
    }

    /// Sends key presses to the focused element.
    pub fn press(&self, keys: &str) -> Result<()> {
        let presses = keys.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key.to_string() }))
        });
        let presses: Vec<Value> = presses.collect();
        let actions = json!({ "actions": [{ "type": "key", "id": "keys", "actions": presses }] });
        self.request("POST", "/actions", Some(&actions)).map(drop)
    }

    /// The window as a PNG.
    pub fn screenshot(&self) -> Result<Vec<u8>> {
        let png = self.request("GET", "/screenshot", None)?;
        Ok(BASE64_STANDARD.decode(png.as_str().context("no screenshot")?)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ending the session makes the driver close the browser.
        if !self.session.is_empty() {
            let _ = self.request("DELETE", "", None);
        }
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

fn exchange(at: SocketAddr, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
    let mut stream = TcpStream::connect_timeout(&at, secs(5)).context("connecting")?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let body = body.map(Value::to_string).unwrap_or_default();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: {at}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )?;
    let mut reader = BufReader::new(stream);
    let mut length = None;
    loop {
        let mut line = String::new();
        ensure!(reader.read_line(&mut line)? > 0, "truncated response header");
        if line.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = Some(value.trim().parse::<usize>()?);
        }
    }
    let mut response = vec![0; length.context("response has no Content-Length")?];
    reader.read_exact(&mut response)?;
    let response: Value = serde_json::from_slice(&response)?;
    if let Some(error) = response["value"]["error"].as_str() {
        bail!(
            "{method} {path}: {error}: {}",
            response["value"]["message"].as_str().unwrap_or_default()
        );
    }
    Ok(response["value"].clone())
}
