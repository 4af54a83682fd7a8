//! Tests of `node`, `status`, `token`, `conflicts` and `leave`, and of connecting to a node.

use serde_json::json;

use crate::harness::GAMMA;
use crate::run::{Server, output, words};

#[tokio::test(flavor = "multi_thread")]
async fn members_are_listed_with_the_reason() {
    let server = Server::start().await;
    server.cluster().fail(&[GAMMA]);
    let ls = server.ok(&["node", "ls"]).await;
    assert!(
        ls.contains("gamma") && ls.contains("down ") && ls.contains("its observers agree"),
        "{ls}"
    );
    let list = server.run(&["node", "ls", "--format", "json"]).await.json();
    assert_eq!(list[2]["state"], "down");
    let one = server.run(&["node", "inspect", "self"]).await.json();
    assert_eq!(
        (&one[0]["name"], &one[0]["docker"]["Status"]["State"]),
        (&json!("alpha"), &json!("ready"))
    );

    server.ok(&words("node update --availability drain --label-add rack=r1 beta")).await;
    let beta = server.run(&["node", "inspect", "beta"]).await.json();
    assert_eq!(
        (&beta[0]["availability"], &beta[0]["labels"]),
        (&json!("drain"), &json!({"rack": "r1"}))
    );
    assert_eq!(server.run(&["node", "update", "beta"]).await.code, 2);

    let alive = server.run(&["node", "rm", "beta"]).await;
    assert!(alive.err.contains("is not down and can't be removed"), "{alive:?}");
    assert_eq!(server.ok(&["node", "rm", "gamma"]).await.trim(), "gamma");
    assert_eq!(server.ok(&["node", "rm", "--force", "beta"]).await.trim(), "beta");
    server.ok(&["service", "create", "-d", "--name", "agent", "--mode", "global", "x"]).await;
    assert!(server.ok(&["node", "ps"]).await.contains("agent.alpha"));
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_the_host_of_a_local_volume_needs_a_confirmation() {
    let server = Server::start().await;
    let create = "service create -d --name db --constraint node.hostname==gamma --mount source=rows,target=/data x";
    server.ok(&words(create)).await;
    server.cluster().settle();
    server.cluster().fail(&[GAMMA]);
    let refused = server.run(&words("node rm gamma")).await;
    assert_eq!(refused.code, 1, "{refused:?}");
    for part in ["volume rows is not replicated", "nothing was removed: add --yes"] {
        assert!(refused.err.contains(part), "{refused:?}");
    }
    assert_eq!(server.run(&words("node rm --force gamma")).await.code, 1);
    assert!(server.ok(&words("node ls")).await.contains("gamma"));
    let removed = server.run(&words("node rm --yes gamma")).await;
    assert!(removed.code == 0 && removed.err.contains("given that data up"), "{removed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_warnings() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "x"]).await;
    let id = server.cluster().cause_conflict("web");
    let prefix = &id[..2];
    let status = server.ok(&["status"]).await;
    for expected in [
        "alpha at 10.0.0.1:7946",
        "3 of 3 members alive",
        "Services  1\nReplicas  4 of 4 running",
        "CONFLICT web",
        &format!("shoal conflicts show {id:.12}"),
    ] {
        assert!(status.contains(expected), "{expected}: {status}");
    }
    assert_eq!(server.run(&["status", "--format", "json"]).await.json()["node"]["name"], "alpha");
    assert!(server.ok(&["conflicts", "ls"]).await.contains("CONFLICT web"));
    assert_eq!(
        server.run(&["conflicts", "show", prefix]).await.json()["body"]["spec"]["Name"],
        "web"
    );
    server.ok(&["conflicts", "dismiss", prefix]).await;
    assert_eq!(server.run(&["conflicts", "ls", "--format", "json"]).await.json(), json!([]));
    assert_eq!(
        server.run(&["conflicts", "show", prefix]).await.err,
        format!("shoal: conflict {prefix} not found\n")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_alone_is_on_standard_output() {
    let server = Server::start().await;
    let token = server.run(&["token"]).await;
    assert_eq!(token.out, "SHOAL-1-secret\n");
    assert!(token.err.contains("shoal join --token-file - 10.0.0.1:7946"), "{token:?}");
    assert!(
        !token.err.contains("--token "),
        "an argument is visible in the process list: {token:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_waits_until_the_node_is_gone() {
    let server = Server::start().await;
    assert_eq!(server.ok(&["leave", "-d"]).await, "leaving\n");
    // The API outlives the core here, so the node never seems to be gone.
    let server = Server::start().await;
    let waiting = server.run(&["leave", "--timeout", "3s"]).await;
    assert_eq!(waiting.code, 3, "{waiting:?}");
    assert!(waiting.err.contains("replicas left on this node"), "{waiting:?}");
    let server = Server::start().await;
    let leaving = server.run(&["leave"]);
    let (left, ()) = tokio::join!(leaving, async {
        // Stop the node once it has accepted the command.
        // The first one rotates the token.
        while server.cluster().commands.len() < 2 {
            tokio::task::yield_now().await;
        }
        server.shut_down().await;
    });
    assert_eq!((left.code, left.out.as_str()), (0, "this node has left the cluster\n"), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_fails_if_the_node_dies_before_it_confirms() {
    use tokio::io::AsyncReadExt;

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("node.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    // The mock node takes the request to leave, and dies during the first progress poll.
    tokio::spawn(async move {
        let (mut leave, _) = listener.accept().await.unwrap();
        assert!(leave.read(&mut [0; 1024]).await.unwrap() > 0);
        let _poll = listener.accept().await.unwrap();
    });
    let host = format!("unix://{}", socket.display());
    let left = output(env!("CARGO_BIN_EXE_shoal"), &["--host", &host, "leave"]).await;
    assert_eq!((left.code, left.out.as_str()), (1, ""), "{left:?}");
    assert!(left.err.contains("may still be a member"), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_leave_returns_during_the_handover() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("node.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    // The mock node never answers the request to leave, and reports the handover at the second poll.
    let node = tokio::spawn(async move {
        let (leave, _) = listener.accept().await.unwrap();
        for leaving in [false, true] {
            let (mut poll, _) = listener.accept().await.unwrap();
            assert!(poll.read(&mut [0; 1024]).await.unwrap() > 0);
            let body = json!([{ "is_me": true, "leaving": leaving }]).to_string();
            let response =
                format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            poll.write_all(response.as_bytes()).await.unwrap();
        }
        leave
    });
    let host = format!("unix://{}", socket.display());
    let left = output(env!("CARGO_BIN_EXE_shoal"), &["--host", &host, "leave", "--detach"]).await;
    assert_eq!((left.code, left.out.as_str()), (0, "leaving\n"), "{left:?}");
    assert!(node.is_finished(), "the command returned before the node was leaving");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_from_before_the_previous_release_is_refused_with_the_upgrade_step() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("node.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            assert!(client.read(&mut [0; 1024]).await.unwrap() > 0);
            let head = "HTTP/1.1 200 OK\r\nServer: shoal/0.6.0 (linux)\r\nContent-Length: 2";
            client.write_all(format!("{head}\r\n\r\n{{}}").as_bytes()).await.unwrap();
        }
    });
    let host = format!("unix://{}", socket.display());
    let refused = output(env!("CARGO_BIN_EXE_shoal"), &["--host", &host, "status"]).await;
    assert_eq!((refused.code, refused.out.as_str(), refused.err.lines().count()), (1, "", 1));
    assert!(refused.err.contains("runs shoal 0.6.0") && refused.err.contains("node upgrade"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_node_exits_with_4_and_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let host = format!("unix://{}/none.sock", dir.path().display());
    let shoal = env!("CARGO_BIN_EXE_shoal");
    let missing = output(shoal, &["--host", &host, "service", "ls"]).await;
    assert_eq!(missing.code, 4);
    assert_eq!(
        missing.err,
        format!(
            "shoal: cannot reach a shoal node at {host}: no such file. Start one with `shoal up`, or name another with --host\n"
        )
    );
    let server = Server::start().await;
    let stale = server.dir().join("stale.sock");
    drop(std::os::unix::net::UnixListener::bind(&stale).unwrap());
    let refused = output(shoal, &["-H", &format!("unix://{}", stale.display()), "status"]).await;
    assert_eq!(refused.code, 4);
    assert!(refused.err.contains("connection refused"), "{refused:?}");
    assert_eq!(output(shoal, &["-H", "tcp://1.2.3.4:1", "status"]).await.code, 2);
    assert_eq!(output(shoal, &["nonsense"]).await.code, 2);
    let help = output(shoal, &["--help"]).await;
    assert!(help.out.contains("Exit codes:"), "{help:?}");
    assert!(output(shoal, &["completion", "bash"]).await.out.contains("_shoal"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_settings_prevent_startup() {
    let up =
        output(env!("CARGO_BIN_EXE_shoal"), &["up", "--listen", "nowhere", "--profile", "moon"])
            .await;
    assert_eq!(up.code, 2, "{up:?}");
    assert!(up.err.contains("listen = 'nowhere' (from the flag --listen)"), "{up:?}");
    assert!(up.err.contains("profile = 'moon'"), "both problems are reported: {up:?}");
}
