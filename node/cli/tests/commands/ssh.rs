//! Commands through an ssh that runs everything on this machine: the relay, and what `node add` says about its hosts.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use serde_json::{Value, json};

use crate::harness::BETA;
use crate::real_node::RealNode;
use crate::run::{Output, Server, output_of};

/// The beginning of each stand-in for OpenSSH. It logs the calls that would log in, and leaves the remote command in `$command`.
const OPENSSH: &str = r#"#!/bin/sh
case "$1" in -V) echo OpenSSH_9.2p1 >&2; exit ;; -G) exit ;; esac
case "$*" in *-oControlMaster=no*) ;; *) echo >>logins ;; esac
for argument; do host="$command" command="$argument"; done
"#;

/// Hosts that answer the probe and `doctor` from files. Root has cloud-init's forced command.
const HOSTS: &str = r#"
case "$host $command" in
root@*) echo 'Please login as the user "ubuntu"'; exit 142 ;;
*"exec cat") exec sh -c "$command" ;;
*"sh -s") cat "probe-$host" ;;
*doctor*) cat doctor ;;
*/dev/tcp/*) exec sh -c "$command" ;;
*) echo "$command" >>changes ;;
esac"#;

fn write_script(node: &RealNode, name: &str, text: &str) {
    fs::write(node.path(name), text).unwrap();
    fs::set_permissions(node.path(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a command with the node's directory on the PATH, and returns its output and its number of logins.
fn run(node: &RealNode, line: &str) -> (Output, usize) {
    fs::write(node.path("logins"), "").unwrap();
    let mut command = node.command(line);
    command.env("PATH", format!("{}:/usr/bin:/bin", node.path("").display()));
    let output = command.output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let logins = fs::read_to_string(node.path("logins")).unwrap().lines().count();
    (Output { code: output.status.code().unwrap(), out, err }, logins)
}

#[test]
fn a_remote_command_carries_the_requests_if_ssh_forwards_no_socket() {
    let node = RealNode::new("alpha", "");
    write_script(&node, "ssh", &format!(r#"{OPENSSH}echo Welcome; exec sh -c "$command""#));
    symlink(env!("CARGO_BIN_EXE_shoal"), node.path("shoal")).unwrap();
    let line = format!("--host ssh://host{} status", node.path("api.sock").display());
    let (output, logins) = run(&node, &line);
    assert!(output.code == 0 && output.out.contains("alpha") && logins == 1, "{output:?}");

    fs::remove_file(node.path("shoal")).unwrap();
    write_script(&node, "shoal", "#!/bin/sh\necho unrecognized subcommand >&2; exit 2");
    let (output, logins) = run(&node, &line);
    assert!(output.code == 4 && output.err.contains("to relay it") && logins == 1, "{output:?}");
}

/// Returns a node that is both of the hosts `a` and `b`. They have a private network on eth1.
fn start_hosts(checks: &Value) -> RealNode {
    let node = RealNode::new("alpha", "");
    write_script(&node, "ssh", &format!("{OPENSSH}{HOSTS}"));
    let status = node.ok("status --format json").replace('\n', "");
    for (host, number) in [("a", 1), ("b", 2)] {
        let facts = format!(
            "root=yes\nsystem=Linux\nunit=yes\naddresses=3: eth1 inet 10.0.0.{number}/16\nroutes=10.0.0.0/16 dev eth1\ndefault_route=192.0.2.1 dev eth0\nnode={status}\n"
        );
        fs::write(node.path(&format!("probe-{host}")), facts).unwrap();
    }
    fs::write(node.path("doctor"), format!("Welcome [1]\n{checks:#}\nshoal: failed checks"))
        .unwrap();
    node
}

fn check(subject: &str, result: &str) -> Value {
    json!({"subject": subject, "result": result, "text": format!("repair the {subject}")})
}

#[test]
fn node_add_logs_in_once_for_each_host_and_shows_what_a_server_says() {
    let node = start_hosts(&json!([check("engine", "ok")]));
    let (output, logins) = run(&node, "node add a root@c b");
    assert!(output.code == 1 && logins == 3, "{logins} logins: {output:?}");
    assert_eq!(output.out, "a: is already a member\nb: is already a member\n");
    assert!(output.err.contains(r#"said: Please login as the user "ubuntu""#), "{output:?}");
}

#[test]
fn node_add_names_the_private_network_and_refuses_one_that_a_host_lacks() {
    let node = start_hosts(&json!([check("engine", "ok")]));
    let (output, _) = run(&node, "node add a b");
    assert!(output.code == 0 && output.err.contains("--advertise 10.0.0.0/16"), "{output:?}");
    let (output, _) = run(&node, "node add --advertise eth2 a b");
    assert!(output.code == 1 && output.err.contains("10.0.0.1 on eth1"), "{output:?}");
    assert!(!node.path("changes").exists(), "{output:?}");
}

#[test]
fn node_add_moves_no_member_to_a_network_whose_ports_are_closed() {
    let node = start_hosts(&json!([check("engine", "ok")]));
    for (attempt, is_closed) in [
        ("exit 124", true),
        ("echo 'bash: connect: No route to host' >&2; exit 1", true),
        ("echo 'bash: connect: Connection refused' >&2; exit 1", false),
        ("exit 127", false),
        ("exit 0", false),
    ] {
        write_script(&node, "timeout", &format!("#!/bin/sh\n{attempt}"));
        let (output, _) = run(&node, "node add --advertise eth1 a b");
        let is_refused = output.err.contains("a cannot reach b at TCP 10.0.0.2:");
        assert_eq!(is_refused, is_closed, "{attempt}: {output:?}");
    }
}

/// Hosts that answer the probe from a file, and keep the configuration that they get. It is not OpenSSH.
const NEW_HOSTS: &str = r#"
case "$3" in
"sh -s") cat "probe-$2" ;;
*"echo config="*) echo config= ;;
*"is incomplete"*) cat >"config-$2" ;;
esac"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_later_host_inherits_the_network_of_the_cluster_or_gets_a_warning() {
    let server = Server::start().await;
    server.node.calls().advertised_network = Some("eth1".to_owned());
    fs::write(server.dir().join("ssh"), NEW_HOSTS).unwrap();
    // With this id, the cluster lists the host as soon as it has joined.
    let node = json!({"node": {"id": BETA.to_string()}});
    for (host, device, own) in [("a", "eth1", ""), ("b", "eth0", ""), ("c", "eth1", "set")] {
        let facts = format!(
            "root=yes\nsystem=Linux\nengine=yes\nunit=yes\nprogram=shoal 9.0.0 (commit 1a2b3c4, protocol 99)\naddresses=3: {device} inet 10.0.0.2/16\nadvertise={own}\nnode={node}\n"
        );
        fs::write(server.dir().join(format!("probe-{host}")), facts).unwrap();
    }
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.current_dir(server.dir()).env("XDG_CONFIG_HOME", server.dir());
    command.arg("--host").arg(&server.socket);
    let output = output_of(command.args(["node", "add", "--ssh", "sh ssh", "a", "b", "c"])).await;
    let warning = "warning: b: the cluster uses the network eth1, but none of its addresses";
    assert!(output.code == 0 && output.err.contains(warning), "{output:?}");
    let configs = ["a", "b", "c"]
        .map(|host| fs::read_to_string(server.dir().join(format!("config-{host}"))).ok());
    assert_eq!(configs, [Some("advertise = \"eth1\"\n".to_owned()), None, None]);
}

#[test]
fn node_add_shows_the_findings_of_doctor_and_fails_only_for_an_unusable_host() {
    let node = start_hosts(&json!([
        check("ingress", "warning"),
        check("clock", "warning"),
        check("members", "warning"),
        check("engine", "ok"),
    ]));
    let (output, _) = run(&node, "node add a");
    let is_shown = ["ingress", "clock", "members", "engine"]
        .map(|subject| output.err.contains(&format!("repair the {subject}")));
    assert!(output.code == 0 && is_shown == [true, true, false, false], "{output:?}");
    assert_eq!(output.out, "a: is already a member, but needs attention (ingress)\n");

    for (subject, code, state) in [
        ("engine", 1, "cannot serve"),
        ("selinux", 1, "cannot serve"),
        ("firewall", 1, "cannot serve"),
        ("restic", 0, "needs attention"),
    ] {
        fs::write(node.path("doctor"), format!("{:#}", json!([check(subject, "failed")]))).unwrap();
        let (output, _) = run(&node, "node add a");
        let has_remark = output.out.ends_with(&format!("but {state} ({subject})\n"));
        assert!(output.code == code && has_remark, "{output:?}");
    }
}
