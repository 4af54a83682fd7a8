//! Opens published ports in the engine's firewall. This cannot be done in shoal's own table: the engine drops external
//! traffic to containers, and no table can accept a packet that another table drops.
//!
//! shoal therefore adds a chain to the engine's table that accepts packets addressed to a published port, and their
//! replies. The jump to it comes last in `DOCKER-USER`, so the operator's own rules still take precedence.

use std::collections::BTreeSet;

use super::NetworkError;
use super::tool::run;

const TOOL: &str = "iptables";
const CHAIN: &str = "SHOAL";
/// The engine's chain for operator rules. Hosts without the engine's firewall have only `FORWARD`.
const DOCKER_USER: &str = "DOCKER-USER";
const FORWARD: &str = "FORWARD";

/// Ensures that the chain accepts traffic to these bridges, or removes it if there are none. Returns whether anything
/// changed.
pub(super) async fn ensure(published: &BTreeSet<String>) -> Result<bool, NetworkError> {
    let found = list(CHAIN).await;
    if published.is_empty() {
        return match found {
            Ok(_) => remove().await.map(|()| true),
            Err(_) => Ok(false),
        };
    }
    let desired = rules(published);
    let mut changed = false;
    if found.ok().is_none_or(|found| found != desired) {
        let mut text = format!("*filter\n:{CHAIN} - [0:0]\n");
        for rule in &desired {
            text.push_str(rule);
            text.push('\n');
        }
        text.push_str("COMMIT\n");
        run("iptables-restore", &["-w", "10", "--noflush"], Some(&text)).await?;
        changed = true;
    }
    Ok(ensure_jump().await? || changed)
}

/// Removes the chain and every jump to it.
pub(super) async fn remove() -> Result<(), NetworkError> {
    for from in [DOCKER_USER, FORWARD] {
        let calls = list(from).await.unwrap_or_default();
        for _ in calls.iter().filter(|rule| **rule == jump_rule(from)) {
            run(TOOL, &["-w", "10", "-D", from, "-j", CHAIN], None).await?;
        }
    }
    if list(CHAIN).await.is_ok() {
        run(TOOL, &["-w", "10", "-F", CHAIN], None).await?;
        run(TOOL, &["-w", "10", "-X", CHAIN], None).await?;
    }
    Ok(())
}

/// Ensures that a jump to the chain exists. Returns whether it had to be added.
async fn ensure_jump() -> Result<bool, NetworkError> {
    let (from, rules) = match list(DOCKER_USER).await {
        Ok(rules) => (DOCKER_USER, rules),
        Err(_) => (FORWARD, list(FORWARD).await?),
    };
    if rules.contains(&jump_rule(from)) {
        return Ok(false);
    }
    // The engine ends `DOCKER-USER` with a RETURN, and rules after that are never evaluated.
    let position = match rules.last() {
        Some(last) if *last == format!("-A {from} -j RETURN") => rules.len(),
        _ => rules.len() + 1,
    };
    run(TOOL, &["-w", "10", "-I", from, &position.to_string(), "-j", CHAIN], None).await?;
    Ok(true)
}

fn jump_rule(from: &str) -> String {
    format!("-A {from} -j {CHAIN}")
}

fn rules(published: &BTreeSet<String>) -> Vec<String> {
    let translated = "-m conntrack --ctstate DNAT";
    published
        .iter()
        .flat_map(|bridge| {
            [
                format!("-A {CHAIN} -o {bridge} {translated} -j ACCEPT"),
                format!("-A {CHAIN} -i {bridge} {translated} --ctdir REPLY -j ACCEPT"),
            ]
        })
        .collect()
}

/// Lists a chain's rules in `iptables -S` format. Fails if the chain does not exist.
async fn list(chain: &str) -> Result<Vec<String>, NetworkError> {
    let text = run(TOOL, &["-w", "10", "-S", chain], None).await?;
    Ok(text.lines().filter(|line| line.starts_with("-A ")).map(str::to_owned).collect())
}
