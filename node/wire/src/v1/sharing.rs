//! The shares of namespaces, and the queue of slots that wait for a host.

use membership::member::Resources;
use shoal_model::access::namespace::Share;

responses! {
    /// An entry of `GET /shares`.
    pub struct NamespaceShare {
        pub name: String,
        #[serde(flatten)]
        pub share: Share,
        pub desired: Resources,
        pub owed: Resources,
        pub running: Resources,
    }

    /// An entry of `GET /queue`.
    pub struct QueueEntry {
        pub position: usize,
        pub service_id: String,
        pub service: String,
        pub priority: i32,
        pub owed: bool,
        pub running: usize,
        pub waiting: usize,
        pub reason: String,
    }
}
