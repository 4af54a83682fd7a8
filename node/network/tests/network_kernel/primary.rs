//! Idle connections through the virtual IP of a primary.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use shoal_model::io::network::config::{AttachedEndpoint, DesiredNetworkConfig};

use crate::sandbox::{TIMEOUT, eventually, inside, name_at, run};
use crate::{FRONT, WEB, backend, config, testbed};

const PRIMARY: Ipv4Addr = Ipv4Addr::new(10, 231, 0, 6);

/// The config of the first host. The service's own address leads only to the container f220.
fn with_primary(primary: Option<(u8, u8)>) -> DesiredNetworkConfig {
    let mut config = config(1, &[(2, 20)]);
    config.networks.get_mut(&FRONT).unwrap().endpoints.push(AttachedEndpoint {
        name: "primary.web".to_owned(),
        address: Some(PRIMARY),
        ports: Vec::new(),
        backends: Vec::from_iter(primary.map(|(host, last)| backend(1, host, last))),
        members: [].into(),
        alias_of: None,
        primary_of: Some(WEB),
    });
    config
}

fn listen(netns: &str) -> TcpListener {
    inside(netns, || TcpListener::bind(("0.0.0.0", 81)).unwrap()).join().unwrap()
}

/// Returns the client's and the server's end of a connection that has carried data.
fn connect(from: &str, to: Ipv4Addr, listener: &TcpListener) -> [TcpStream; 2] {
    let client = inside(from, move || TcpStream::connect((to, 81)).unwrap()).join().unwrap();
    let mut ends = [client, listener.accept().unwrap().0];
    for end in &ends {
        end.set_read_timeout(Some(TIMEOUT)).unwrap();
    }
    assert_open(&mut ends);
    ends
}

fn assert_open([client, server]: &mut [TcpStream; 2]) {
    client.write_all(b"?").unwrap();
    server.read_exact(&mut [0]).unwrap();
    server.write_all(b"!").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

#[track_caller]
fn assert_reset(mut end: TcpStream) {
    assert_eq!(
        end.read_exact(&mut [0]).map_err(|error| error.kind()),
        Err(ErrorKind::ConnectionReset)
    );
}

#[test]
fn idle_connections_to_a_former_primary_are_reset_and_others_stay() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let from = testbed.front[0][0].clone();
    let [first, second] = [0, 1].map(|index| listen(&testbed.front[1][index]));
    let wait_for_primary = |expected: &str| {
        eventually(expected, || match name_at(&from, &format!("{PRIMARY}:80")) {
            Ok(name) if name == expected => Ok(()),
            other => Err(other),
        });
    };
    testbed.hosts[0].set_config(with_primary(Some((2, 20))));
    wait_for_primary("f220");
    let [client, server] = connect(&from, PRIMARY, &first);
    let mut others = [Ipv4Addr::new(10, 231, 0, 5), backend(1, 2, 20).address]
        .map(|address| connect(&from, address, &first));

    // The role moves while no driver runs.
    testbed.hosts[0].stop();
    testbed.hosts[0].set_config(with_primary(Some((2, 21))));
    testbed.hosts[0].start();
    assert_reset(client);
    assert_reset(server);
    others.iter_mut().for_each(assert_open);
    wait_for_primary("f221");

    // The primary's host goes down without closing the connection.
    let [client, _server] = connect(&from, PRIMARY, &second);
    run(&format!("ip -n {} link set eth0 down", testbed.hosts[1].netns));
    testbed.hosts[0].set_config(with_primary(None));
    assert_reset(client);
    let refusal = name_at(&from, &format!("{PRIMARY}:80")).unwrap_err();
    assert!(refusal.contains("refused"), "{refusal}");
}
