//! Asks the hosts that are believed to be down while a task waits for its lease, so that its election need not wait for them.
//!
//! An overloaded or isolated node is wrong about who is down, so no failover may begin before the writer has had time to respond.
//! A host counts as silent only if several requests in a row have timed out and the next one is still open. The core
//! [names the hosts](shoal_model::io::volumes::VolumeAssignment::suspects) only while a majority responds to this node. In every
//! other case, the election asks the host itself. No response is kept, because the data may change until the lease is granted.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::VolumeRole;

use super::bundle::Bundle;
use super::job::{Job, JobFailure, JobResult};
use super::message::Request;
use super::{Context, Owner};

/// The timeout of a request to a host that is believed to be down.
pub(super) const SUSPECT_TIMEOUT: Millis = Millis(400);
/// Together, these last longer than the core needs to notice that the majority no longer responds.
const REQUIRED_TIMEOUTS: u32 = 3;
/// A request that is open for longer shows that this process has stalled, and says nothing about the other host.
const MAX_REQUEST_AGE: Millis = Millis(1_000);

#[derive(Debug)]
struct OpenRequest {
    number: u64,
    sent: Instant,
    earlier_timeouts: u32,
}

impl OpenRequest {
    fn is_recent(&self, at: Instant) -> bool {
        at.since(self.sent) <= MAX_REQUEST_AGE
    }
}

/// The hosts that are being asked. `None`: a request has ended without a timeout, and is not repeated.
#[derive(Debug, Default)]
pub(super) struct Silence(BTreeMap<NodeId, Option<OpenRequest>>);

impl Silence {
    /// Stops asking, and returns the hosts that have been silent until now.
    pub(super) fn take(&mut self, at: Instant) -> BTreeSet<NodeId> {
        let is_silent = |request: &OpenRequest| {
            request.earlier_timeouts >= REQUIRED_TIMEOUTS && request.is_recent(at)
        };
        let hosts = std::mem::take(&mut self.0).into_iter();
        hosts
            .filter(|(_, request)| request.as_ref().is_some_and(is_silent))
            .map(|(host, _)| host)
            .collect()
    }
}

impl Bundle {
    /// Starts and stops asking hosts after the core has changed the list of those that it believes to be down.
    pub(super) fn update_silence(&mut self, context: &mut Context) {
        let suspects = match &self.assignment {
            // The requests continue during the promotion's inspection, until its first poll.
            Some(assignment) if matches!(assignment.role, VolumeRole::Promoting(_)) => return,
            Some(assignment) => assignment.suspects.clone(),
            None => BTreeSet::new(),
        };
        self.silence.0.retain(|host, _| suspects.contains(host));
        for host in suspects {
            if !self.silence.0.contains_key(&host) {
                self.ask_suspect(host, 0, context);
            }
        }
    }

    /// Counts a timeout and asks again. After any other result the host is not silent, and is not asked again.
    pub(super) fn finish_suspect_request(
        &mut self,
        number: u64,
        host: NodeId,
        result: &JobResult,
        context: &mut Context,
    ) {
        let open = self.silence.0.get_mut(&host);
        let Some(request) = open.and_then(|open| open.take_if(|request| request.number == number))
        else {
            return;
        };
        if matches!(result, Err(JobFailure::Timeout)) {
            let is_recent = request.is_recent(context.now.at);
            let timeouts = if is_recent { request.earlier_timeouts.saturating_add(1) } else { 0 };
            self.ask_suspect(host, timeouts, context);
        }
    }

    fn ask_suspect(&mut self, to: NodeId, earlier_timeouts: u32, context: &mut Context) {
        let (number, sent) = (context.next_id(), context.now.at);
        let request = Request::Describe { volume: self.name() };
        let ask = Job::Ask { to, request, timeout: SUSPECT_TIMEOUT };
        context.start(&self.volumes, Owner::Suspect(number, to), ask);
        self.silence.0.insert(to, Some(OpenRequest { number, sent, earlier_timeouts }));
    }
}
