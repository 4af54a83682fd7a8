//! What the client needs only to work with the nodes of shoal 0.7.0.

use hyper::StatusCode;
use shoal_wire::v1::Refusal;

/// These nodes send no error codes, so only the text shows a refusal that is more specific than its status.
pub(crate) fn decode_refusal(status: StatusCode, message: &str) -> Option<Refusal> {
    if message.ends_with("update out of sequence") {
        Some(Refusal::OutOfSequence)
    } else if status == StatusCode::FORBIDDEN && message.contains(" refuses the image ") {
        Some(Refusal::ImageForbidden)
    } else {
        None
    }
}
