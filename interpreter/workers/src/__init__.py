"""The Python side of the workers. It is imported as `_rlhf_workers`, from the archive of `python/package.rs`."""
