//! The members of the fake node's cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use membership::id::NodeId;
use membership::member::{EngineState, Health, MemberState, Profile, Resources};
use membership::record::Digest;
use membership::time::Wall;
use placement::{Accepts, Closed, Host};
use shoal_core::what_if::MemberSnapshot;
use shoal_model::io::answers::{Availability, MemberInfo};

use super::START;

pub(crate) fn member(number: u128, name: &str, state: MemberState) -> MemberInfo {
    let addr: SocketAddr = format!("10.0.0.{number}:7946").parse().unwrap();
    MemberInfo {
        is_pending: false,
        pool: None,
        id: NodeId(number << 64),
        is_me: number == 1,
        state,
        reason: String::new(),
        since: Wall(START),
        profile: Some(Profile {
            name: name.to_owned(),
            addr,
            zone: String::new(),
            labels: BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]),
            capacity: Resources { cpu_milli: 4000, memory_bytes: 8 << 30 },
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            runtime: "docker".to_owned(),
            engine_version: "20.10.24".to_owned(),
            shoal_version: "0.1.0".to_owned(),
            protocol_version: 1,
            placement_version: 1,
            started: Wall(START),
        }),
        health: Some(Health {
            engine: EngineState::Ok,
            leaving: false,
            settling: false,
            reserved: Resources::default(),
            root: Digest(0),
        }),
        name: name.to_owned(),
        given_name: None,
        addr: addr.to_string(),
        role: "manager".to_owned(),
        availability: Availability::Active,
        labels: BTreeMap::new(),
        version: 7,
        created: Wall(START),
        updated: Wall(START),
        replicas: 0,
    }
}

pub(super) fn member_snapshot(member: &MemberInfo) -> MemberSnapshot {
    let profile = member.profile.as_ref().unwrap();
    MemberSnapshot {
        name: member.name.clone(),
        state: member.state,
        reason: member.reason.clone(),
        availability: member.availability,
        belongs: true,
        is_restricted: false,
        suffrage: shoal_core::view::quorum::Suffrage::Voter,
        counted: member.state.holds_claims(),
        syncing: false,
        host: Some(Host {
            id: member.id,
            name: member.name.clone(),
            zone: profile.zone.clone(),
            node_labels: member.labels.clone(),
            engine_labels: profile.labels.clone(),
            role: member.role.clone(),
            os: profile.os.clone(),
            arch: profile.arch.clone(),
            ip: profile.addr.ip(),
            capacity: profile.capacity,
            accepts: match member.state {
                MemberState::Alive => Accepts::Yes,
                _ => Accepts::No(Closed::Down),
            },
        }),
    }
}
