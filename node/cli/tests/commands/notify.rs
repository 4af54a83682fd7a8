//! `shoal notify` on a real node, with a mock receiver: the requests, failures, and who sees the URL.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::Value;

use crate::real_node::{RealNode, wait_for};

/// Writes the receiver's URL to the node's file `url`. Every request gets this status line, and a body that quotes the path.
fn start_receiver(node: &RealNode, status: &'static str) -> mpsc::Receiver<String> {
    start_receiver_at(node, "/hunter2?a=b", status, "no /hunter2")
}

fn start_receiver_at(
    node: &RealNode,
    path: &str,
    status: &'static str,
    body: &'static str,
) -> mpsc::Receiver<String> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://ann:hunter2@{}{path}\n", listener.local_addr().unwrap());
    std::fs::write(node.path("url"), url).unwrap();
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut reader, mut request) = (BufReader::new(&stream), String::new());
            while reader.read_line(&mut request).unwrap() > 2 {}
            let length = request
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            reader.take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
            let _ = sender.send(request);
            let _ = write!(stream, "HTTP/1.0 {status}\r\nLocation: /moved\r\n\r\n{body}");
        }
    });
    requests
}

#[test]
fn each_format_is_sent_and_wrong_input_is_refused() {
    let node = RealNode::new("alpha", "");
    let requests = start_receiver(&node, "200 OK");
    for (format, expected) in [
        ("json", r#""test":true"#),
        ("slack", r#"{"text":"```\nTest message"#),
        ("discord", "POST /hunter2?a=b&wait=true "),
        ("ntfy", "x-title: Test message"),
    ] {
        node.ok(&format!("notify add {format} --url-file url --type {format}"));
        node.ok(&format!("notify test {format}"));
        let request = requests.try_iter().find(|request| request.contains("Test message")).unwrap();
        assert!(
            request.contains(expected) && request.contains("Basic YW5uOmh1bnRlcjI="),
            "{request}"
        );
    }
    node.ok("notify silence alpha 2h");
    assert!(node.ok("notify ls").contains("alpha until"));
    node.ok("notify unsilence alpha");
    node.ok("notify rm slack");
    for (command, reason) in [
        ("add json --url-file url --type json", "already exists"),
        ("add a --url-file url --type json --namespace shop", "no namespace"),
        ("add a --url-file url --heartbeat 1s", "between 1m and 24h"),
        ("add a --url-file - --type json", "the URL must be"),
        ("add a --url-file url --type telegram", "sendMessage?chat_id=CHAT"),
        ("test slack", "slack"),
        ("silence wbe 2h", "is named \"wbe\""),
        ("silence * 31d", "between 1s and 30d"),
        ("unsilence alpha", "is not silenced"),
    ] {
        node.refuses(&format!("notify {command}"), reason);
    }
}

#[test]
fn telegram_gets_its_chat_in_the_body_and_its_refusal_is_shown_without_the_token() {
    let node = RealNode::new("alpha", "");
    let path = "/bot12:hunter2/sendMessage?chat_id=-100&message_thread_id=7";
    let requests = start_receiver_at(&node, path, "200 OK", r#"{"ok":true,"result":{}}"#);
    node.ok("notify add team --url-file url --type telegram --deploys");
    node.ok("notify test team");
    let request = requests.try_iter().find(|request| request.contains("Test message")).unwrap();
    for part in ["POST /bot12:hunter2/sendMessage ", r#""chat_id":"-100""#, r#"_thread_id":7"#] {
        assert!(request.contains(part), "{request}");
    }
    assert!(node.ok("notify ls").contains("telegram, deploys"));
    let listed: Value = serde_json::from_str(&node.ok("notify ls --format json")).unwrap();
    assert_eq!(listed["targets"][0]["settings"]["format"], "telegram");

    let refusal = r#"{"ok":false,"error_code":400,"description":"no chat for 12:hunter2"}"#;
    let _requests = start_receiver_at(&node, path, "200 OK", refusal);
    node.ok("notify add lost --url-file url --type telegram");
    node.refuses("notify test lost", "error 400: no chat for 12:REDACTED");
    let outputs = ["status", "notify ls", "audit"]
        .map(|command| node.ok(&format!("{command} --format json")));
    for output in outputs.into_iter().chain(std::fs::read_to_string(node.path("log"))) {
        assert!(!output.contains("hunter2"), "{output}");
    }
}

#[test]
fn a_failing_target_is_reported_without_its_url() {
    let node = RealNode::new("alpha", "");
    let requests = start_receiver(&node, "307 Temporary Redirect");
    node.ok("notify add alive --url-file url --heartbeat 1m");
    node.refuses("notify test alive", "redirects are not followed: no /hunter2");
    wait_for("the warning", || node.ok("status").contains("notification target alive: failing"));
    assert!(requests.try_iter().all(|request| request.starts_with("GET /hunter2?a=b ")));
    let metrics = node.request(&node.add_user("ann", "viewer"), "GET /metrics", "").1;
    assert!(metrics.contains(r#"shoal_notification_problem{target="alive"} 1"#), "{metrics}");
    let outputs = ["status", "notify ls", "audit"]
        .map(|command| node.ok(&format!("{command} --format json")));
    for output in outputs.into_iter().chain(std::fs::read_to_string(node.path("log"))) {
        assert!(output.contains("alive") && !output.contains("hunter2"), "{output}");
    }
    node.ok("notify pause alive");
    assert!(node.ok("status").contains("alive: paused"));
    node.ok("notify resume alive");
    assert!(node.ok("notify ls").contains("failing"));
}
