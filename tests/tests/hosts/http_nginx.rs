//! The ingress and nginx get the same raw requests and responses, and must pass on the same, apart from the listed differences.
//!
//! Both forward to one replica. Its server is a thread of the test, in the container's network namespace.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context, Result, anyhow, ensure};
use tests::image::BUSYBOX;
use tests::load::in_netns;
use tests::{Options, Testbed, require, secs, wait_for, words};

const SHOAL_PORT: u16 = 8000;
const NGINX_PORT: u16 = 8001;
/// Headers that each proxy sets for itself.
const OWN_HEADERS: [&str; 7] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "date",
    "server",
    "x-forwarded-",
    "x-real-ip",
];

// In all messages, `|` stands for the end of a line.
const GET: &str = "GET / HTTP/1.1|Host: a||";
const OK: &str = "HTTP/1.1 200 OK|Content-Length: 2||ok";

const REQUESTS: &[&str] = &[
    "GET /fit/https://b.example//c?d=//e HTTP/1.1|Host: a||",
    "GET /a%2Fb%20c;d?e=%zz&f[]={g}^ HTTP/1.1|Host: a:8080||",
    "GET /ä?ö HTTP/1.1|Host: a|X-Name: ü|X-Empty:||",
    "GET http://a/b?c HTTP/1.1|Host: a||",
    "GET / HTTP/1.0|Host: a||",
    "PROPFIND / HTTP/1.1|Host: a|Accept: b|Accept: c|Cookie: d=1; e=2||",
    "GET / HTTP/1.1|Host: a|Keep-Alive: 5|TE: gzip||",
    "GET / HTTP/1.1|Host: a|Connection: Upgrade|Upgrade: h2c||",
    "GET / HTTP/1.0|Host: a|Connection: Upgrade|Upgrade: websocket||",
    "HEAD / HTTP/1.1|Host: a||",
    "POST / HTTP/1.1|Host: a||",
    "GET / HTTP/1.1|Host: a|Content-Length: 2||ab",
    "GET / HTTP/1.1|Host: a|Transfer-Encoding: chunked||2|ab|0||",
    "POST / HTTP/1.1|Host: a|Transfer-Encoding: Chunked||1;b=c|a|1|b|0|X-Late: 1||",
    "POST / HTTP/1.1|Host: a|Transfer-Encoding: chunked||z|ab|0||",
    "POST / HTTP/1.1|Host: a|Transfer-Encoding: gzip, chunked||0||",
    "POST / HTTP/1.0|Host: a|Transfer-Encoding: chunked||0||",
    "POST / HTTP/1.1|Host: a|Content-Length: 1|Content-Length: 2||ab",
    "POST / HTTP/1.1|Host: a|Content-Length: +2||ab",
    "GET / HTTP/1.1||",
    "GET / HTTP/1.1|Host: a|Host: b||",
    "GET / HTTP/1.1|Host: a/b||",
    "GET / HTTP/1.1|Host : a||",
    "GET / HTTP/1.1|Host: a|X-Folded: b| c||",
    "GET http://b@a/ HTTP/1.1|Host: a||",
    "GET a HTTP/1.1|Host: a||",
    "GET * HTTP/1.1|Host: a||",
    "GET /%00 HTTP/1.1|Host: a||",
];

const RESPONSES: &[&str] = &[
    "HTTP/1.0 200 OK||until the connection closes",
    "HTTP/1.1 200|Transfer-Encoding: chunked||1|a|1|b|0||",
    "HTTP/1.1 204 No Content|Keep-Alive: timeout=5||",
    "HTTP/1.1 206 Partial Content|Content-Range: bytes 0-1/9|Content-Length: 2||ab",
    "HTTP/1.1 302 Found|Location: /b|Set-Cookie: a=1|Set-Cookie: b=ä|Content-Length: 0||",
    "HTTP/1.1 304 Not Modified|ETag: \"a\"|Content-Length: 9||",
    "",
];

/// A request, a response and a part of shoal's result, where nginx differs or depends on its version.
const DIFFERENCES: &[(&str, &str, &str)] = &[
    // nginx rejects these. RFC 9112 has a proxy repair them (sections 5.1, 5.2 and 6.3).
    (GET, "HTTP/1.1 200 OK|X-A : b|X-C: d| e||ok", "200 [x-a: b, x-c: d e] ok"),
    (GET, "HTTP/1.1 200 OK|Content-Length: 1|Transfer-Encoding: chunked||2|ok|0||", "200 [] ok"),
    (
        "POST / HTTP/1.1|Host: a|Content-Length: 1|Transfer-Encoding: chunked||2|ab|0||",
        OK,
        "[host: a] ab",
    ),
    // nginx 1.22 passes these on, although their content is ambiguous.
    (GET, "HTTP/1.1 200 OK|Transfer-Encoding: gzip, chunked||0||", "=> 502"),
    (GET, "HTTP/1.1 200 OK|Content-Length: 1|Content-Length: 2||ab", "=> 502"),
    // nginx drops trailers, and forwards the headers that `Connection` names.
    (
        "GET / HTTP/1.1|Host: a|TE: trailers||",
        "HTTP/1.1 200 OK|Trailer: X-Sum|Transfer-Encoding: chunked||2|ok|0|X-Sum: 1||",
        "x-sum: 1] ok",
    ),
    ("GET / HTTP/1.1|Host: a|Connection: X-A|X-A: b||", OK, "[host: a]"),
    // nginx forwards the original path.
    ("GET //a/../%62 HTTP/1.1|Host: a||", OK, "GET /b "),
    ("CONNECT a:80 HTTP/1.1|Host: a||", OK, "501"),
    // hyper can neither send an interim response nor represent this query.
    (GET, "HTTP/1.1 103 Early Hints|Link: </a>||HTTP/1.1 200 OK||ok", "200 [] ok"),
    ("GET /?a=\"<b>\" HTTP/1.1|Host: a||", OK, "400"),
];

#[test]
fn the_ingress_forwards_what_nginx_forwards() -> Result<()> {
    let flags = vec![format!("--http=:{SHOAL_PORT}")];
    let bed = Testbed::cluster_with(Options { flags, ..Options::hosts(1) })?;
    let host = bed.host(0);
    host.docker_by_shoal_with(&words(
        "service create --detach --name web --stop-signal SIGKILL --label traefik.enable=true \
         --label traefik.http.routers.web.rule=PathPrefix(`/`) \
         --label traefik.http.services.web.loadbalancer.server.port=80 {} sleep 1d",
        &[BUSYBOX],
    ))?;
    bed.wait_running("web", 1, secs(90))?;
    let container = host.docker(["ps", "--quiet", "--filter", "name=web"])?;
    let format = "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
    let inspected = host.docker(["inspect", "--format", format, container.trim()])?;
    let mut fields = inspected.split_whitespace();
    let (pid, address) = fields.next().zip(fields.next()).context("no address")?;
    let binding = in_netns(pid.parse()?, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)))?;
    let replica = binding.join().map_err(|_| anyhow!("binding panicked"))??;
    replica.set_nonblocking(true)?;

    let file = host.directory().join("nginx.conf").display().to_string();
    let config = format!(
        "daemon off; master_process off; pid {file}.pid; error_log stderr; events {{}}
         http {{ access_log off; server {{ listen {NGINX_PORT}; location / {{
             proxy_pass http://{address}; proxy_http_version 1.1; proxy_set_header Host $http_host;
         }} }} }}"
    );
    std::fs::write(&file, config)?;
    host.spawn("nginx", &["nginx", "-e", "stderr", "-c", &file].map(str::to_owned), &[])?;
    let comparing = in_netns(host.engine_pid()?, move || compare(&replica))?;
    comparing.join().map_err(|_| anyhow!("the comparison panicked"))??;
    bed.done()
}

fn compare(replica: &TcpListener) -> Result<()> {
    for port in [SHOAL_PORT, NGINX_PORT] {
        wait_for("the proxy to forward", secs(90), || {
            let result = exchange(port, replica, GET, OK)?;
            require(result.ends_with("200 [] ok"), result)
        })?;
    }
    let many_headers = format!("HTTP/1.1 200 OK|{}|", "Set-Cookie: a=1|".repeat(110));
    let responses =
        RESPONSES.iter().copied().chain([many_headers.as_str()]).map(|response| (GET, response));
    let mut faults = Vec::new();
    for (request, response) in REQUESTS.iter().map(|request| (*request, OK)).chain(responses) {
        let shoal = exchange(SHOAL_PORT, replica, request, response).context(request)?;
        let nginx = exchange(NGINX_PORT, replica, request, response).context(request)?;
        if shoal != nginx {
            faults.push(format!("{request} {response}\n  shoal: {shoal}\n  nginx: {nginx}"));
        }
    }
    for (request, response, expected) in DIFFERENCES {
        let shoal = exchange(SHOAL_PORT, replica, request, response).context(*request)?;
        if !shoal.contains(expected) {
            faults.push(format!("{request} {response}\n  shoal: {shoal}\n  expected: {expected}"));
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// Describes what the replica and the client have received.
fn exchange(port: u16, replica: &TcpListener, request: &str, response: &str) -> Result<String> {
    let encode =
        |message: &str| message.replacen("||", "|Connection: close||", 1).replace('|', "\r\n");
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    client.write_all(encode(request).as_bytes())?;
    let receiving = std::thread::spawn(move || read_message(&client));
    let mut forwarded = String::new();
    while !receiving.is_finished() {
        // A proxy abandons a request whose body turns out to be malformed.
        if let Ok((mut stream, _)) = replica.accept()
            && let Ok(message) = read_message(&stream)
        {
            forwarded = message;
            stream.write_all(encode(response).as_bytes())?;
        }
        std::thread::sleep(secs(1) / 500);
    }
    let received = receiving.join().map_err(|_| anyhow!("the client panicked"))??;
    Ok(format!("{forwarded} => {received}"))
}

/// Reads a message, and describes it without its framing. An error page is described by its status alone.
fn read_message(stream: &TcpStream) -> Result<String> {
    stream.set_read_timeout(Some(secs(60)))?;
    let mut reader = BufReader::new(stream);
    let start = read_line(&mut reader)?;
    let status = start.strip_prefix("HTTP/").and_then(|rest| rest.split(' ').nth(1));
    if let Some(error) = status.filter(|status| *status >= "400") {
        return Ok(error.to_owned());
    }
    let (mut fields, mut body) = (read_fields(&mut reader)?, String::new());
    if fields.iter().any(|field| field == "transfer-encoding: chunked") {
        while let size @ 1.. = u64::from_str_radix(&read_line(&mut reader)?, 16)? {
            reader.by_ref().take(size).read_to_string(&mut body)?;
            read_line(&mut reader)?;
        }
        fields.extend(read_fields(&mut reader)?);
    } else if let Some(length) =
        fields.iter().find_map(|field| field.strip_prefix("content-length: "))
    {
        reader.take(length.parse()?).read_to_string(&mut body)?;
    } else if status.is_some() {
        reader.read_to_string(&mut body)?;
    }
    fields.retain(|field| !OWN_HEADERS.iter().any(|name| field.starts_with(name)));
    fields.sort();
    Ok(format!("{} [{}] {body}", status.unwrap_or(&start), fields.join(", ")))
}

fn read_fields(reader: &mut impl BufRead) -> Result<Vec<String>> {
    let mut fields = Vec::new();
    while let Some((name, value)) = read_line(reader)?.split_once(':') {
        fields.push(format!("{}: {}", name.to_lowercase(), value.trim()));
    }
    Ok(fields)
}

fn read_line(reader: &mut impl BufRead) -> Result<String> {
    Ok(reader.lines().next().context("the message is incomplete")??)
}
