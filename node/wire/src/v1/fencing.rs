//! The services that are not fenced because they were created with fewer than three hosts.

responses! {
    pub struct UnfencedService {
        pub name: String,
        /// Why it cannot be fenced now.
        pub obstacle: Option<String>,
        /// The obstacle usually ends without an operator.
        pub is_transient: bool,
        /// The obstacle is that there are still fewer than three hosts.
        pub needs_hosts: bool,
    }
}
