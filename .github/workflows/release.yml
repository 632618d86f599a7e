name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  long:
    uses: ./.github/workflows/nightly.yml

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
      - run: ./test
      - run: ./test --rest
      - run: tests/audit
      - run: setup/release
      - run: tests/wheel dist/*.whl
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/

  draft:
    needs: [long, wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist/
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
