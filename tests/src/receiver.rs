//! A webhook that records a cluster's notifications.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::host::Host;

const HOOK: &str = r#"#!/bin/sh
printf '%s\n' "$(head -c $CONTENT_LENGTH)" >>../messages
printf 'Content-Type: text/plain\r\n\r\n'
"#;

#[derive(Debug)]
pub struct Receiver {
    log: PathBuf,
}

impl Receiver {
    /// Starts the server on `host`, and adds it as a notification target through `member`.
    pub fn start(host: &Host, member: &Host) -> Result<Self> {
        let (root, address) =
            (host.directory().join("receiver"), format!("{}:8099", host.address()));
        let log = root.join("messages");
        fs::create_dir_all(root.join("cgi-bin"))?;
        fs::write(root.join("url"), format!("http://{address}/cgi-bin/hook"))?;
        fs::write(root.join("cgi-bin/hook"), HOOK)?;
        fs::write(&log, "")?;
        let root = root.display();
        let serve =
            format!("chmod +x {root}/cgi-bin/hook; exec busybox httpd -f -p {address} -h {root}");
        host.spawn("receiver", &["sh".into(), "-c".into(), serve], &[])?;
        member.shoal(["notify", "add", "ops", "--type=json", &format!("--url-file={root}/url")])?;
        Ok(Self { log })
    }

    /// Returns all messages so far, as one JSON object per line.
    pub fn messages(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }
}
