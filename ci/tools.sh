# shellcheck shell=bash
# Shared by the scripts of the gate: where `ci/setup` puts the tools, and how a check says that it can't run.

target=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "${BASH_SOURCE[0]}")/../target}")
tools=$target/tools
# The sbin directories have `ip`, `losetup` and `mkfs`, but aren't in every user's PATH.
PATH=$tools/bin:$tools/python/bin:$tools/node_modules/.bin:$PATH:/usr/sbin:/sbin

UNSUPPORTED_STATUS=77

fail() {
  echo "${0##*/}: $*" >&2
  exit 1
}

# Ends a check that this kind of machine can't support. The gate accepts that from a few checks only.
unsupported() {
  echo "${0##*/}: UNSUPPORTED: $*"
  exit "$UNSUPPORTED_STATUS"
}

need() {
  local program
  for program in "$@"; do
    command -v "$program" >/dev/null || fail "$program not found: run ci/setup"
  done
}

# Prints cargo's arguments for what a check of ci/inputs.toml compiles.
builds_of() {
  python3 -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)[sys.argv[1]]["builds"])' "$1" \
    <"$(dirname "${BASH_SOURCE[0]}")/inputs.toml"
}

# Makes `cargo` and `rustc` those of the `rust-version` in Cargo.toml.
use_oldest_rust() {
  WITH_OLDEST_RUST=1 ci/setup
  PATH=$tools/oldest-rust/bin:$PATH
  unset RUSTC
}
