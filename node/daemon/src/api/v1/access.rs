//! The bodies about trust in hosts and users.

responses! {
    /// `GET /trust`.
    pub struct Trust {
        pub rotations: usize,
        pub revoked: Vec<Host>,
        pub pending: Vec<Host>,
        /// The members that lack a revocation or a grant that the responding node has, or did not respond.
        pub unconfirmed: Vec<Host>,
    }

    pub struct Host {
        pub id: String,
        pub name: String,
    }
}
