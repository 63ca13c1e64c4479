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
      # The nightly run downloads servers with micromamba, and needs a newer Go than Debian's.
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
  # The other tests read /proc, so these jobs run the library's own tests and take a lock as a user would.
  macos:
    runs-on: macos-latest
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: cargo test --locked -p tenure --no-default-features --features sqlite --test it
      - run: cargo tenure run hello -- sh -c 'echo "held with token $TENURE_TOKEN"'
      - run: scripts/check-supervision.sh target/trial/tenure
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
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: cargo check --locked -p tenure --features full,s3
      - run: cargo test --locked -p tenure --no-default-features --test it
  dependencies:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      # The script builds cargo-deny from source, and pins its version.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/tenure
          key: cargo-deny-${{ hashFiles('scripts/tool.sh') }}
      - run: cargo xtask check licenses advisories
