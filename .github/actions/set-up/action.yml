name: Set up
description: Installs Python and micromamba, and restores the caches. The repository's scripts install the rest.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
    - uses: Swatinem/rust-cache@v2
    - uses: actions/cache@v4
      with:
        path: ~/.cache/huggingface
        key: models-${{ hashFiles('setup/model.py') }}
