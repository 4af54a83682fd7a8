//! Reads the credentials that `docker login` has stored, from Docker's configuration or its credential helper.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde_json::{Value, json};
use shoal_model::images::registry_of;

use crate::exit::Failure;
use crate::json::text;

/// Returns the value of `X-Registry-Auth` for an image, or `None` if the user has no login for its registry.
pub(super) fn credentials(image: &str) -> Result<Option<String>, Failure> {
    let registry = registry_of(image);
    let failed = |error: io::Error| {
        Failure::failed(format!(
            "cannot read the credentials of `docker login` for {registry}: {error}"
        ))
    };
    let config = read_config().map_err(failed)?;
    let mut servers = ["credHelpers", "auths"]
        .into_iter()
        .filter_map(|key| config[key].as_object())
        .flat_map(|logins| logins.keys());
    let server =
        servers.find(|server| is_server_of(server, registry)).map_or(registry, String::as_str);
    Ok(read_login(&config, server).map_err(failed)?.map(|mut login| {
        login["serveraddress"] = json!(server);
        URL_SAFE.encode(login.to_string())
    }))
}

/// A login is stored under a host or a URL, and that of the default registry under the URL of its index.
fn is_server_of(server: &str, registry: &str) -> bool {
    let host = server.trim_start_matches("https://").trim_end_matches("/v1/");
    host == registry || registry == registry_of("") && host.strip_prefix("index.") == Some(registry)
}

fn read_config() -> io::Result<Value> {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".docker");
    let path =
        std::env::var_os("DOCKER_CONFIG").map_or_else(home, PathBuf::from).join("config.json");
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

fn read_login(config: &Value, server: &str) -> io::Result<Option<Value>> {
    let helper = config["credHelpers"][server].as_str().unwrap_or(text(&config["credsStore"]));
    if !helper.is_empty() {
        return ask_helper(helper, server);
    }
    let entry = &config["auths"][server];
    let pair = STANDARD
        .decode(text(&entry["auth"]))
        .map_err(|_| io::Error::other("they are not base64"))?;
    let pair = String::from_utf8_lossy(&pair);
    Ok(pair.split_once(':').map(|(user, password)| json!({"username": user, "password": password, "identitytoken": text(&entry["identitytoken"])})))
}

fn ask_helper(helper: &str, server: &str) -> io::Result<Option<Value>> {
    let program = format!("docker-credential-{helper}");
    let child =
        Command::new(&program).arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
    child.stdin.take().map_or(Ok(()), |mut input| input.write_all(server.as_bytes()))?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stdout);
        return if message.contains("credentials not found") {
            Ok(None)
        } else {
            Err(io::Error::other(format!("{program}: {}", message.trim())))
        };
    }
    let found: Value = serde_json::from_slice(&output.stdout)?;
    Ok(Some(match text(&found["Username"]) {
        "<token>" => json!({"identitytoken": found["Secret"]}),
        user => json!({"username": user, "password": found["Secret"]}),
    }))
}
