# Runs `.ci/run` for every change, and the parts of `.ci/long` every night and for a tag. See CONTRIBUTING.md.
name: Tests

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  tier:
    strategy:
      fail-fast: false
      matrix:
        tier: >-
          ${{ fromJSON((github.event_name == 'pull_request' || github.event_name == 'push' && github.ref_type != 'tag')
          && '["run"]' || '["run", "long"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The tests use Debian's packages, and create network namespaces and mounts as root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - name: The program of the last release
        if: matrix.tier == 'long'
        uses: actions/cache@v4
        with:
          path: ~/.cache/larder
          key: released-${{ hashFiles('.ci/long') }}
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
      - run: .ci/${{ matrix.tier }}
