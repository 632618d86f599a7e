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
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The number of commits chooses the share of the long tests.
          fetch-depth: 0
      - uses: ./.github/actions/set-up
      - run: .ci/run
      - run: setup/site
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: target/site/
