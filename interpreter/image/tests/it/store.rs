//! The expiry of images in the process's store.

use std::sync::Arc;

use rlhf_image::store::{add, add_received, expire, get};

#[test]
fn expire_drops_only_unused_images_in_memory() {
    let on_disk = add(b"row", "an image", Some(Arc::new(|_| Some(b"changed".into())))).id;
    let [pooled, unused] = [b"pooled", b"unused"].map(|bytes| add_received(bytes).id);
    add_received(b"row");

    for generation in 1..9 {
        expire(2, || [pooled].into());
        assert_eq!([on_disk, pooled, unused].map(|id| get(id).is_ok()), [true, true, generation <= 2]);
    }
    assert!(get(on_disk).and_then(|image| image.bytes()).is_err_and(|error| error.message.contains("has changed")));
}
