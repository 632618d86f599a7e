name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          # The number of commits chooses the share of the long tests.
          fetch-depth: 0
      - uses: ./.github/actions/set-up
      - run: .ci/run
      - run: setup/site
      - uses: actions/upload-artifact@v7
        with:
          name: manual
          path: target/site/
