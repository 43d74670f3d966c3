# Simulates fresh seeds and searches for the rare planted bugs. The log has the command that replays a failed seed.
# See docs/internals/simulation.md.
name: Soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      duration:
        description: How long, such as 30m or 2h; at most 5h
        default: 2h

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install --yes just
      - run: just soak "$DURATION"
        env:
          DURATION: ${{ inputs.duration || '2h' }}
