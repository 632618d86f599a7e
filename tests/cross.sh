# shellcheck shell=bash
# The standard libraries with which the workspace's own toolchain compiles for other systems.

# Exits with 75 if rustup cannot get them.
ensure_rust_targets() { # triples…
    step "adding Rust's standard library for $*" rustup rustup target add "$@" || exit 75
}
