//! The dashboard over TLS: its public files, login links, sessions, and requests that other sites cause.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::server::{Client, TIMEOUT};
use crate::users::with_teams;

const SESSION: &str = "/shoal/v1/session";
const LINK: &str = "/shoal/v1/session/link";
const OVERVIEW: &str = "/shoal/v1/overview?details=true";

fn with_token(client: &Client, token: &str) -> Client {
    let Client::Tls { address, connector, .. } = client else { panic!("users connect over TLS") };
    Client::Tls { address: *address, connector: connector.clone(), token: token.to_owned() }
}

async fn open(client: &Client, path: &str) -> Client {
    let response = client.send("POST", path, "").await.expect(200).json();
    with_token(client, response["token"].as_str().unwrap())
}

#[tokio::test]
async fn only_the_files_of_the_page_are_public() {
    let server = with_teams().await;
    let visitor = with_token(&server.add_user("ann", "viewer").await, "wrong");
    assert_eq!(visitor.get("/").await.expect(307).header("location"), Some("/dashboard/"));
    let page = visitor.get("/dashboard/").await.expect(200);
    assert!(page.header("content-security-policy").unwrap().contains("frame-ancestors 'none'"));
    visitor.get("/dashboard/app.js").await.expect(200);
    visitor.get("/dashboard/../shoal/v1/overview").await.expect(404);
    visitor.get(OVERVIEW).await.expect(401);
    visitor.send("POST", SESSION, "").await.expect(401);
}

#[tokio::test]
async fn a_link_opens_one_session_which_makes_only_the_requests_of_the_page() {
    let server = with_teams().await;
    let link = open(&server.add_user("ann", "admin").await, LINK).await;
    link.get(OVERVIEW).await.expect(403);
    let session = open(&link, SESSION).await;
    link.send("POST", SESSION, "").await.expect(401);
    assert_eq!(
        session.get(OVERVIEW).await.json()["user"],
        json!({"name": "ann", "grants": ["admin"]})
    );
    for (method, path) in [
        ("POST", SESSION),
        ("POST", LINK),
        ("GET", "/shoal/v1/token"),
        ("GET", "/v1.41/services/shop_app"),
        ("DELETE", "/services/shop_app"),
        ("GET", "/images/json"),
        ("GET", "/kubernetes/api/v1/secrets"),
    ] {
        session.send(method, path, "").await.expect_error(403, "a dashboard session cannot");
    }
}

#[tokio::test]
async fn a_session_follows_the_grants_and_the_credential_of_its_user() {
    let server = with_teams().await;
    server.add_user("ann", "viewer:shop").await;
    let credential = server.issue("ann", "token").await;
    let session = open(&server.client_with(&credential), SESSION).await;
    let overview = session.get(OVERVIEW).await;
    assert!(!overview.text().contains("finance"));
    assert_eq!(overview.json()["services"][0]["actions"], json!([]));
    server.post("/shoal/v1/users/ann/grants", &json!({"grant": "deployer:shop"})).await.expect(204);
    assert_eq!(
        session.get(OVERVIEW).await.json()["services"][0]["actions"],
        json!(["scale", "restart"])
    );
    server
        .post("/shoal/v1/users/ann/revoke", &json!({"target": credential["id"]}))
        .await
        .expect(204);
    session.get(OVERVIEW).await.expect(401);
}

#[tokio::test]
async fn signing_out_ends_one_session_and_closes_its_streams() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "viewer").await;
    let (laptop, phone) = (open(&ann, SESSION).await, open(&ann, SESSION).await);
    let Client::Tls { address, connector, token } = &laptop else {
        panic!("users connect over TLS")
    };
    let stream = TcpStream::connect(address).await.unwrap();
    let mut stream = connector.connect(address.ip().into(), stream).await.unwrap();
    let request = format!(
        "GET /services/shop_app/logs?stdout=1&follow=1 HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    laptop.delete(SESSION).await.expect(204);
    laptop.get(OVERVIEW).await.expect(401);
    phone.get(OVERVIEW).await.expect(200);
    assert!(tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.is_ok());
}

#[tokio::test]
async fn an_action_from_another_site_or_port_is_refused() {
    let server = with_teams().await;
    let session = open(&server.add_user("ann", "deployer:shop").await, SESSION).await;
    for (headers, status) in [
        ("Sec-Fetch-Site: cross-site\r\n", 403),
        ("Sec-Fetch-Site: same-site\r\n", 403),
        ("Origin: https://docker:8443\r\n", 403),
        ("Origin: null\r\n", 403),
        ("Origin: https://docker\r\n", 200),
        ("Sec-Fetch-Site: same-origin\r\nOrigin: https://proxy.example\r\n", 200),
    ] {
        let version = server.version("/services/shop_app").await;
        let path = format!("/shoal/v1/services/shop_app/restart?version={version}");
        session.send_with_headers("POST", &path, headers, "").await.expect(status);
        assert_eq!(
            server.version("/services/shop_app").await != version,
            status == 200,
            "{headers}"
        );
    }
}
