//! The switch for IPv6 clients.

responses! {
    pub struct Ipv6Ingress {
        /// Whether the HTTP ingress and the published TCP ports accept IPv6.
        pub is_enabled: bool,
    }
}
