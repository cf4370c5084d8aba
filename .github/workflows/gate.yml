# The checks of every change.
name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Some tests need io_uring, loop devices and network namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          # The gate builds the earlier releases.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - uses: ./.github/actions/toolchains
      - run: .ci/run

  # Without privileges, the nodes use TCP and the blocking disk.
  plain-container:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: rust:1-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v4
      - run: cargo test --locked
