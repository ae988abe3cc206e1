# shellcheck shell=bash
# Shared by the scripts in ci: where `ci/setup` puts the tools, and how a check says that it can't run.

target=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "${BASH_SOURCE[0]}")/../target}")
tools=$target/tools
# The sbin directories have `ip`, `losetup` and `mkfs`, but aren't in every user's PATH.
PATH=$tools/bin:$tools/python/bin:$tools/node_modules/.bin:$PATH:/usr/sbin:/sbin

UNSUPPORTED_STATUS=77

fail() {
  echo "${0##*/}: $*" >&2
  exit 1
}

# Ends a check that this kind of machine can't support. ci/slow accepts that from a few checks only.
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

# Adds the standard libraries of these targets to the toolchain.
need_targets() {
  rustup --quiet target add "$@" || unsupported "rustup can't add the standard library for $*"
}
