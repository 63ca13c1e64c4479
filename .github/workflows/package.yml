name: package
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  package:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    strategy:
      matrix:
        machine: [x86_64, aarch64]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: cargo xtask package tools
      - run: cargo xtask package ${{ matrix.machine }}
      - uses: actions/upload-artifact@v7
        with:
          name: tenure-${{ matrix.machine }}
          path: target/package/${{ matrix.machine }}
