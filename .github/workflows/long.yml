name: long

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [simulation, planted, ledgers, brokers, tools, package, release, registry, drills, platforms, versions]
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # for the commit of the last release
      - uses: ./.github/actions/rust
        with:
          key: ${{ matrix.part }}
      # A test of SQLite mounts a volume in a user namespace, which Ubuntu restricts.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./tests/run long ${{ matrix.part }}
