name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm # the crate `public-api` must be able to read the JSON of this rustdoc
      options: --privileged # the test servers are installed in folders of their own, with chroot
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - run: rustup component add clippy rustfmt
      - run: apt-get update
      - run: ./tests/run

  oldest-rust:
    runs-on: ubuntu-latest
    container: rust:1.89-bookworm # `rust-version` in Cargo.toml
    steps:
      - uses: actions/checkout@v5
      - run: cargo check --locked --all-features

  dependencies:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
