# shellcheck shell=bash disable=SC2154  # whoever reads this file has set `root`
# The Rust toolchain that compiles for other systems. It comes from conda-forge, so rustup's toolchains stay as they are.

# The nearest to Cargo.toml's `rust-version` that conda-forge has for both targets.
cross_version=1.90
cross_triples=(aarch64-unknown-linux-gnu aarch64-apple-darwin)

ensure_cross_rust() { ensure_conda "rust-$cross_version" "rust=$cross_version" "${cross_triples[@]/#/rust-std-}"; }

cross_cargo() { # arguments…
    local tools="$root/.cache/rust-$cross_version/bin"
    RUSTC="$tools/rustc" "$tools/cargo" "$@"
}
