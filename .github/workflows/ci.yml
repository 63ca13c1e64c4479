name: ci
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 2 * * *"
  # Start the workflow by hand for the release check.
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true
env:
  # In a container, the checkout belongs to another user.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
jobs:
  # Together, this job and the next do what .ci/run does.
  tests:
    runs-on: ubuntu-latest
    container: &with-servers
      image: rust:1.100-bookworm
      # The tests create namespaces, keep the servers' data in /dev/shm, and need an init process to reap orphans.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v7
      - uses: Swatinem/rust-cache@v2
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: scripts/test.sh
  lints:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: cargo xtask check
  nightly:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        check: [nightly]
        stage: [static, quick, suite, faults, network, load, search, models, compatibility, rotation]
    runs-on: ubuntu-latest
    container: *with-servers
    steps: &one-stage
      - uses: actions/checkout@v7
        with:
          # The tests build the latest release from the history.
          fetch-depth: 0
      - run: rustup component add clippy rustfmt
      # The checks download servers with micromamba, and need newer languages than Debian's.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.stage }}
          cache-directories: ~/.cache/tenure
      - run: cargo xtask ${{ matrix.check }} ${{ matrix.stage }}
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: ${{ matrix.check }}-${{ matrix.stage }}
          path: target/${{ matrix.check }}/${{ matrix.stage }}
  release:
    if: github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        check: [release]
        stage: [variants, search, versions, programs, platforms, packages, benchmarks]
    runs-on: ubuntu-latest
    container: *with-servers
    steps: *one-stage
  # The other tests read /proc, so these jobs run the library's own tests and take a lock as a user would.
  macos:
    runs-on: macos-latest
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo test --locked -p tenure --no-default-features --features daily,sqlite --test it
      - run: |
          cargo tenure run --engine local: hello -- sh -c 'echo "held with token $TENURE_TOKEN"'
      - run: scripts/check-supervision.sh target/trial/tenure
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python3 -m venv venv && venv/bin/pip install ./python
      - run: venv/bin/python -c 'import tenure; tenure.Client("sqlite:locks.sqlite").lock("k").acquire().release()'
  windows:
    runs-on: windows-latest
    defaults:
      run:
        shell: bash
    steps:
      # Some tests compare text with files of the repository.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo check --locked -p tenure --features full,s3
      - run: cargo test --locked -p tenure --no-default-features --features daily --test it
  dependencies:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
      # The script builds cargo-deny from source, and pins its version.
      - uses: actions/cache@v6
        with:
          path: ~/.cache/tenure
          key: cargo-deny-${{ hashFiles('scripts/tool.sh') }}
      - run: cargo xtask check licenses advisories
