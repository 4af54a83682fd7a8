//! Drives early suspicion, which moves traffic away from a member that has stopped responding before it is declared
//! down. Sends the pings and reports that this takes, and passes the suspected member to the view.

use membership::detector::{WATCH_SEQ, WatchAction};
use membership::id::NodeId;
use membership::message::Message;
use membership::time::Now;
use shoal_model::io::Effect;

use crate::env::Env;
use crate::peers::state::Peers;
use crate::view::plans::MAX_JOINT_PLAN_HOSTS;

impl Peers {
    pub(super) fn watch_silent_members(&mut self, env: &mut Env, now: Now) {
        // Reports go to all members, and every node plans all replicas of the suspected member.
        let is_small = env.view.members().count() <= MAX_JOINT_PLAN_HOSTS;
        let is_enabled =
            env.settings.early_failover && is_small && !env.view.is_shared_in_simulation();
        for action in self.silence.tick(&self.detector, env.view.aggregator(), is_enabled, now.at) {
            match action {
                WatchAction::Ping { target } => env.send(target, Message::Ping { seq: WATCH_SEQ }),
                WatchAction::CheckPort { target } => env.out.push(Effect::ProbeHost { target }),
                WatchAction::Alert { observer, target } => {
                    env.send(observer, Message::Watch { target });
                }
                WatchAction::Report { target, is_silent: true } if !can_check_port(env, target) => {
                }
                WatchAction::Report { target, is_silent } => {
                    for peer in self.connected.iter().filter(|peer| **peer != target) {
                        env.send(*peer, Message::Silent { target, is_silent });
                    }
                }
            }
        }
        let suspect = self.silence.suspect().filter(|suspect| can_check_port(env, *suspect));
        if env.view.set_suspect(suspect)
            && let Some(suspect) = suspect
        {
            let name = env.view.node_name(suspect);
            let text =
                format!("{name} went silent, so traffic was moved away from it as a precaution");
            env.warn(text);
        }
    }
}

/// Without a port check, a member that is merely slow looks like a dead host.
fn can_check_port(env: &Env, target: NodeId) -> bool {
    env.view.obstacle(env.me, target).is_none()
}
