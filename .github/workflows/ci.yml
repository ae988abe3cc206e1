name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The expected compile errors and the instruction counts are those of this version.
  RUSTUP_TOOLCHAIN: 1.100.1
  CARGO_INCREMENTAL: "0"

jobs:
  check:
    name: ${{ matrix.step }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        step: [format, clippy]
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/run ${{ matrix.step }}

  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      # With rust-src, the compiler would quote the standard library in the errors that tests/ui compares.
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo test --locked

  # What `ci/platforms` only type-checks, these machines compile and link.
  platforms:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, packages: --workspace }
          - { os: ubuntu-24.04-arm, packages: --workspace }
          - { os: macos-15, packages: --workspace }
          - { os: windows-2025, packages: -p disruptor-pipeline -p disruptor-runtime -p disruptor-expand }
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: >-
          cargo build --locked ${{ matrix.packages }} --all-features
          --lib --bins --tests --test '*' --examples
      - run: cargo test --locked -p disruptor-runtime --all-features --tests

  miri:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: nightly
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component miri,rust-src
      - run: cargo miri setup
      # Unlike ci/slow, the script itself fails if it finds no Miri.
      - run: ci/miri

  nightly:
    name: ${{ matrix.script }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        script: [.ci/run, ci/slow]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v4
        with:
          node-version: "26"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - name: Free disk space for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Namespaces and loop devices need root. Git accepts a checkout that belongs to the user who ran sudo.
      - run: >-
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" "SEED=$GITHUB_RUN_NUMBER" ${{ matrix.script }}
