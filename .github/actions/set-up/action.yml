name: Set up
description: Prepares the runner, installs Python, micromamba and Rust, and restores the caches. The repository's scripts install the rest.
runs:
  using: composite
  steps:
    # Ubuntu forbids user namespaces to ordinary users, and the stage `sandbox` needs them.
    - if: runner.os == 'Linux'
      shell: bash
      run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
    # A runner is only promised 14 GB of disk, and PyTorch and the build take most of that.
    - if: runner.os == 'Linux' && runner.environment == 'github-hosted'
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet
    - uses: actions/setup-python@v7
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
    # Clippy's warnings are errors, and each release of Rust adds some. A clone follows `stable`, as rust-toolchain.toml says.
    - shell: bash
      env:
        VERSION: "1.100"
      run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt --no-self-update
        echo "RUSTUP_TOOLCHAIN=$VERSION" >>"$GITHUB_ENV"
    - uses: Swatinem/rust-cache@v2
    - uses: actions/cache@v6
      with:
        path: ~/.cache/huggingface
        key: models-${{ hashFiles('setup/model.py') }}
