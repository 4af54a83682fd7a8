//! Which room hears of what the container engine says by itself.

use membership::time::Now;
use placement::generic::RESOURCES;
use placement::host::PLUGINS;

use crate::io::runtime::RuntimeEvent;
use crate::io::{Effect, Notice};
use crate::node::Node;

/// What trouble with it is told about.
const ENGINE: &str = "the container engine";

impl Node {
    pub(super) fn on_runtime(&mut self, event: RuntimeEvent, now: Now) {
        match event {
            RuntimeEvent::Container(found) => {
                self.tasks.container(&found, self.view.services(), now)
            }
            RuntimeEvent::Removed { task, .. } => {
                self.tasks.removed(task, self.view.services(), now)
            }
            RuntimeEvent::Plain(containers) => self.plain_found(containers, now),
            RuntimeEvent::EngineLost { reason } => {
                if self.tasks.engine_lost(&reason, now) {
                    let text = format!(
                        "the container engine does not answer: {reason}; nothing new is started here, and after {} its replicas are started elsewhere",
                        self.settings.engine_grace
                    );
                    let about = ENGINE.to_owned();
                    self.out.push(Effect::Notice(Notice::Trouble { about, texts: vec![text] }));
                }
                self.publish_health(now);
            }
            RuntimeEvent::EngineBack { version } => {
                let about = ENGINE.to_owned();
                self.out.push(Effect::Notice(Notice::Trouble { about, texts: Vec::new() }));
                self.ask_networks_again(now.at);
                self.tasks.engine_back(now.at);
                self.peers.set_engine_version(version);
                self.publish_profile(now);
                self.members_changed(now);
                self.publish_health(now);
                self.look_at_all();
            }
            RuntimeEvent::Plugins(told) => self.offer(PLUGINS, &told, now),
            RuntimeEvent::Resources(told) => {
                self.tasks.declare(&told);
                self.offer(RESOURCES, &told, now);
            }
            RuntimeEvent::Fetching { task, text } => self.tasks.fetching(task, &text, now),
        }
    }

    /// Tells the others what the engine has now.
    fn offer(&mut self, label: &str, told: &str, now: Now) {
        if self.peers.set_label(label, told) {
            self.publish_profile(now);
            self.members_changed(now);
            self.look_at_all();
        }
    }
}
