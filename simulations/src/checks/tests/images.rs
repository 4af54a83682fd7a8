//! An image that no member has, and an image that a reachable member could have served.

use super::*;

#[test]
fn an_image_that_a_reachable_member_has_is_found() {
    let violated = |could: Vec<HostIx>| {
        Script::new()
            .feed([Observation::NoImage { host: A, image: "app:dev".to_owned(), sources: could }])
            .violated()
    };
    assert!(violated(vec![]).is_empty());
    assert_eq!(violated(vec![B]), ["images"]);
}
