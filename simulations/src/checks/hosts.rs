//! Hosts that are ordered are no more than there may be, and one that is given back runs nothing any more.

use super::{Check, Found, Truth};
use crate::seen::Seen;
use crate::time::At;

#[derive(Debug)]
pub(super) struct Hosts;

impl Check for Hosts {
    fn see(&mut self, at: At, seen: &Seen, _: &Truth, found: &mut Found) {
        match seen {
            Seen::HostOrdered { there, most } if there > most => {
                found.push(at, "hosts", format!("a host is ordered beyond the {most} that may be"));
            }
            Seen::HostDeleted { host, runs } if *runs > 0 => {
                found.push(at, "hosts", format!("{host} is deleted while {runs} replicas serve"));
            }
            _ => {}
        }
    }
}
