name: package
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  package:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    strategy:
      matrix:
        machine: [x86_64, aarch64]
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask package tools
      - run: cargo xtask package ${{ matrix.machine }}
      - uses: actions/upload-artifact@v4
        with:
          name: tenure-${{ matrix.machine }}
          path: target/package/${{ matrix.machine }}
