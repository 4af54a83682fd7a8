//! The upload of an image that a client has built.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageOffer {
    /// The image's name in the Compose file.
    pub name: String,
    /// The text of the image's configuration.
    pub config: String,
}

responses! {
    pub struct ImageUpload {
        /// The digest to which specs pin the image. `None` while layers are missing.
        pub id: Option<String>,
        /// The layers that the client has to send, by the digests of their uncompressed content.
        pub missing: Vec<String>,
    }
}
