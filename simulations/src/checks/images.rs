//! No task is refused for want of an image that a member has which could be asked for it all the time.

use super::{Check, Found, Truth};
use crate::seen::Seen;
use crate::time::At;

#[derive(Debug)]
pub(super) struct Images;

impl Check for Images {
    fn see(&mut self, at: At, seen: &Seen, _: &Truth, found: &mut Found) {
        if let Seen::NoImage { host, image, could } = seen
            && !could.is_empty()
        {
            found.push(at, "images", format!("{host} does not find {image}, which {could:?} has"));
        }
    }
}
