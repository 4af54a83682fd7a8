//! A port of SCTP on every node. It is tested here because few test machines' kernels have SCTP.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use membership::id::{ServiceId, TaskId};
use node::io::network::picture::{Backend, Ingress, Picture};
use node::slot::Protocol;
use socket2::{Domain, Socket, Type};

use crate::sandbox::{eventually, inside};
use crate::{Scene, address, on_the_wire};

const PUBLISHED: u16 = 38_412;
const TARGET: u16 = 2_905;

fn socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM, Some(socket2::Protocol::SCTP))
}

/// Tells everybody a number.
fn serve(space: &str, port: u16, number: u8) {
    let listener = inside(space, socket).join().unwrap().unwrap();
    listener.bind(&SocketAddr::from(([0; 4], port)).into()).unwrap();
    listener.listen(8).unwrap();
    std::thread::spawn(move || {
        while let Ok((mut client, _)) = listener.accept() {
            let _ = client.write_all(&[number]);
        }
    });
}

fn ask(space: &str, host: u8) -> io::Result<u8> {
    let (mut client, time) = (inside(space, socket).join().unwrap()?, Duration::from_secs(3));
    client.connect_timeout(&SocketAddr::new(on_the_wire(host), PUBLISHED).into(), time)?;
    client.set_read_timeout(Some(time))?;
    let mut number = [0];
    client.read_exact(&mut number)?;
    Ok(number[0])
}

pub(crate) fn a_published_port_leads_to_replicas_on_all_hosts(scene: &mut Scene) {
    let outside = scene.sandbox.machine(9);
    serve(&scene.containers[0], TARGET, 1);
    serve(&scene.containers[1], TARGET, 2);
    // A program of the second host has the port already, and keeps it.
    serve(&scene.hosts[1].space, PUBLISHED, 0);
    for (me, host) in (1..).zip(&scene.hosts) {
        let replica = |on: u8| Backend {
            address: address(on, 20),
            node: scene.members[usize::from(on) - 1].key.id(),
            local: on == me,
            task: TaskId(u128::from(on)),
            slot_name: format!("core.{on}"),
            hostname: None,
            ready: true,
            draining: false,
        };
        let ingress = Ingress {
            service: ServiceId(7),
            protocol: Protocol::Sctp,
            published: PUBLISHED,
            target: TARGET,
            prefer_local: false,
            on_others: false,
            proxy: None,
            backends: vec![replica(1), replica(2)],
        };
        let before = Picture::clone(&host.pictures.borrow());
        host.show(Picture { ingress: vec![ingress], ..before });
    }
    eventually("the second host says whose port that is", || {
        let said = format!("{:?}", scene.hosts[1].said.borrow().complaints);
        if said.contains(&PUBLISHED.to_string()) { Ok(()) } else { Err(said) }
    });
    for (host, wanted) in [(1, &[1, 2][..]), (2, &[0]), (3, &[1, 2])] {
        eventually("the port is answered", || {
            match (0..4).map(|_| ask(&outside, host)).collect::<io::Result<BTreeSet<u8>>>() {
                Ok(numbers) if numbers.iter().eq(wanted) => Ok(()),
                other => Err((host, other)),
            }
        });
    }
}
