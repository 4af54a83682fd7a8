//! A page of the event history.

use shoal_model::io::event::Event;

responses! {
    pub struct Events {
        /// Oldest first.
        pub events: Vec<Event>,
        /// Whether the limit may have cut off earlier events.
        pub truncated: bool,
        /// The members whose files could not be searched.
        pub unresponsive: Vec<String>,
        /// The clock of the node that responds.
        pub now: String,
    }
}
