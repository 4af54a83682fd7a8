//! Dispatches container engine events and the results of runtime actions to the modules.

use membership::time::Now;
use placement::generic::RESOURCES;
use placement::host::{DISK_FULL, ENGINE_SLOW, HARDWARE, PLUGINS};
use shoal_model::io::runtime::{ActionId, ActionResult, ObservedContainer, RuntimeEvent};
use shoal_model::io::{Effect, Notice};

use crate::node::Node;

/// The subject of notices about engine problems.
const ENGINE: &str = "the container engine";
const ENGINE_SPEED: &str = "the container engine's speed";
const SLOW_WARNING: &str = "the container engine is slow: its tasks keep running, but starts and stops take longer, and new tasks prefer other hosts. Check this host's CPU, memory and disk";

impl Node {
    /// Removes the output of health checks if not every node may see it, because task statuses reach all of them. A
    /// restricted host may not read other services' logs.
    fn withhold_check_output(&self, found: &mut [ObservedContainer]) {
        if found.iter().any(|container| container.check_output.is_some())
            && self.env.view.has_pools()
        {
            found.iter_mut().for_each(|container| container.check_output = None);
        }
    }

    /// Passes the result of a runtime action to the components that wait for it. The tasks get every result, and come last.
    pub(super) fn on_action_result(&mut self, id: ActionId, mut result: ActionResult, now: Now) {
        match &mut result {
            ActionResult::Started(found) => self.withhold_check_output(std::slice::from_mut(found)),
            ActionResult::Listed(found) => self.withhold_check_output(found),
            // A lost engine is listed when it returns.
            ActionResult::ListFailed { .. } if self.tasks.engine_ok() => {
                self.timers.retry_listing(now.at);
            }
            ActionResult::Networks { found, failed } => {
                let networks = Ok((found.clone(), failed.clone()));
                self.networking.on_networks_result(&mut self.env, &self.tasks, networks, now);
            }
            ActionResult::NetworksFailed { message } => {
                let error = Err(message.clone());
                self.networking.on_networks_result(&mut self.env, &self.tasks, error, now);
            }
            _ => {}
        }
        let is_listing = matches!(result, ActionResult::Listed(_));
        self.preloads.on_result(&mut self.env, id, &result, now.at);
        self.tasks.on_action_result(id, result, self.env.view.services(), now);
        if is_listing {
            self.timers.failed_listings = 0;
            self.peers.engine_listed();
        }
    }

    pub(super) fn on_runtime(&mut self, event: RuntimeEvent, now: Now) {
        match event {
            RuntimeEvent::Container(mut found) => {
                self.withhold_check_output(std::slice::from_mut(&mut found));
                self.tasks.on_container(&found, self.env.view.services(), now)
            }
            RuntimeEvent::Removed { task, .. } => {
                self.tasks.on_container_removed(task, self.env.view.services(), now)
            }
            RuntimeEvent::Standalone(containers) => self.networking.on_standalone_containers(
                &mut self.env,
                &mut self.peers,
                containers,
                now,
            ),
            RuntimeEvent::EngineLost { reason } => {
                if self.tasks.engine_lost(&reason, now) {
                    let text = format!(
                        "the container engine is not responding: {reason}; no new tasks start on this node, and after {} its replicas are started elsewhere",
                        self.env.settings.engine_grace
                    );
                    let about = ENGINE.to_owned();
                    self.env
                        .out
                        .push(Effect::Notice(Notice::Problems { about, texts: vec![text] }));
                }
                self.peers.publish_health(&mut self.env, &self.tasks, now);
            }
            RuntimeEvent::EngineSlow(is_slow) => {
                let about = ENGINE_SPEED.to_owned();
                let texts = if is_slow { vec![SLOW_WARNING.to_owned()] } else { Vec::new() };
                self.env.out.push(Effect::Notice(Notice::Problems { about, texts }));
                self.tasks.set_engine_slow(is_slow, now.at);
                self.publish_engine_label(ENGINE_SLOW, if is_slow { "true" } else { "" }, now)
            }
            RuntimeEvent::EngineBack { version } => {
                let about = ENGINE.to_owned();
                // An empty list clears the problem that was reported when the engine was lost.
                self.env.out.push(Effect::Notice(Notice::Problems { about, texts: Vec::new() }));
                self.networking.schedule_networks_request(now.at);
                self.tasks.on_engine_available(now.at);
                self.peers.set_engine_version(version);
                self.peers.publish_profile(&mut self.env, now);
                self.members_changed(now);
                self.peers.publish_health(&mut self.env, &self.tasks, now);
                self.tasks.mark_all_dirty(&mut self.env);
            }
            RuntimeEvent::Plugins(value) => self.publish_engine_label(PLUGINS, &value, now),
            RuntimeEvent::Hardware(value) => self.publish_engine_label(HARDWARE, &value, now),
            RuntimeEvent::Resources(value) => {
                self.tasks.declare(&value);
                self.publish_engine_label(RESOURCES, &value, now);
            }
            RuntimeEvent::DiskFull(is_full) => {
                self.publish_engine_label(DISK_FULL, if is_full { "true" } else { "" }, now)
            }
            RuntimeEvent::Subnets(subnets) => self.peers.on_subnets(&mut self.env, subnets),
            RuntimeEvent::Frozen(tasks) => self.tasks.on_frozen(&tasks),
            RuntimeEvent::CannotFence { task, reason } => {
                self.tasks.fail_unfenced(task, &reason, self.env.view.services(), now)
            }
            RuntimeEvent::Fetching { task, progress } => {
                self.tasks.on_pull_progress(task, progress, now)
            }
        }
    }

    /// Publishes a property of the engine as a profile label. An empty value removes the label.
    fn publish_engine_label(&mut self, label: &str, value: &str, now: Now) {
        if self.peers.set_label(label, value) {
            self.peers.publish_profile(&mut self.env, now);
            self.members_changed(now);
            self.tasks.mark_all_dirty(&mut self.env);
        }
    }
}
