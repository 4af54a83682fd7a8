//! A published SCTP port on every node. It is tested here because few test machines' kernels support SCTP.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use membership::id::{ServiceId, TaskId};
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, Ingress};
use shoal_model::slot::Protocol;
use socket2::{Domain, Socket, Type};

use crate::sandbox::{eventually, inside};
use crate::{Testbed, address, underlay_address};

const PUBLISHED: u16 = 38_412;
const TARGET: u16 = 2_905;

fn socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM, Some(socket2::Protocol::SCTP))
}

/// Starts a server that sends `number` to every client.
fn serve(netns: &str, port: u16, number: u8) {
    let listener = inside(netns, socket).join().unwrap().unwrap();
    listener.bind(&SocketAddr::from(([0; 4], port)).into()).unwrap();
    listener.listen(8).unwrap();
    std::thread::spawn(move || {
        while let Ok((mut client, _)) = listener.accept() {
            let _ = client.write_all(&[number]);
        }
    });
}

fn probe(netns: &str, host: u8) -> io::Result<u8> {
    let (mut client, time) = (inside(netns, socket).join().unwrap()?, Duration::from_secs(3));
    client.connect_timeout(&SocketAddr::new(underlay_address(host), PUBLISHED).into(), time)?;
    client.set_read_timeout(Some(time))?;
    let mut number = [0];
    client.read_exact(&mut number)?;
    Ok(number[0])
}

pub(crate) fn published_port_reaches_replicas_on_all_hosts(testbed: &mut Testbed) {
    let outside = testbed.sandbox.machine(9);
    serve(&testbed.containers[0], TARGET, 1);
    serve(&testbed.containers[1], TARGET, 2);
    // A process on the second host already listens on the port, and keeps it.
    serve(&testbed.hosts[1].netns, PUBLISHED, 0);
    for (me, host) in (1..).zip(&testbed.hosts) {
        let replica = |on: u8| Backend {
            address: address(on, 20),
            node: testbed.members[usize::from(on) - 1].key.id(),
            local: on == me,
            task: TaskId(u128::from(on)),
            slot_name: format!("core.{on}"),
            hostname: None,
            ready: true,
            draining: false,
            is_canary: false,
            is_suspected: false,
            in_preferred_zone: false,
        };
        let ingress = Ingress {
            service: ServiceId(7),
            addresses: [].into(),
            is_unconfirmed: false,
            protocol: Protocol::Sctp,
            published: PUBLISHED,
            target: TARGET,
            prefer_local: false,
            on_other_networks: false,
            proxy: None,
            backends: vec![replica(1), replica(2)],
        };
        let before = DesiredNetworkConfig::clone(&host.configs.borrow());
        host.set_config(DesiredNetworkConfig { ingress: vec![ingress], ..before });
    }
    eventually("the second host reports the port conflict", || {
        let warnings = format!("{:?}", testbed.hosts[1].status.borrow().warnings);
        if warnings.contains(&PUBLISHED.to_string()) { Ok(()) } else { Err(warnings) }
    });
    for (host, expected) in [(1, &[1, 2][..]), (2, &[0]), (3, &[1, 2])] {
        eventually("the port responds", || {
            match (0..4).map(|_| probe(&outside, host)).collect::<io::Result<BTreeSet<u8>>>() {
                Ok(numbers) if numbers.iter().eq(expected) => Ok(()),
                other => Err((host, other)),
            }
        });
    }
}
