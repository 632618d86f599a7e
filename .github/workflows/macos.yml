# A release has no wheel for macOS, so it does not wait for this workflow.
name: macOS

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  train:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
      - run: ./rlhf run algorithms/grpo.rlhf --iterations 2
