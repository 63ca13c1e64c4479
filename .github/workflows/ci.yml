name: ci
on:
  push:
  pull_request:
  schedule:
    - cron: "0 2 * * *"
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-latest
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces, keep the servers' data in /dev/shm, and need an init process to reap orphans.
      options: --privileged --init --shm-size 8g
    env:
      # The checkout belongs to a different user than the one in the container.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          # The nightly tests build released versions from the history.
          fetch-depth: 0
      - run: .ci/run
      # The nightly run downloads servers with micromamba, and builds etcd with a newer Go than Debian's.
      - uses: mamba-org/setup-micromamba@v2
        if: github.event_name == 'schedule'
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - uses: actions/setup-go@v5
        if: github.event_name == 'schedule'
        with:
          go-version: stable
      - run: cargo xtask nightly
        if: github.event_name == 'schedule'
  dependencies:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      # The script builds cargo-deny from source, and pins its version.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/tenure
          key: cargo-deny-${{ hashFiles('scripts/cargo-deny.sh') }}
      - run: cargo xtask check licenses advisories
