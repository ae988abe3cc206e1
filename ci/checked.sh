# shellcheck shell=bash
# Shared by the scripts that build with special flags. They use one directory, where cargo keeps builds with
# different flags apart. Because they name a target, cargo builds the macros and their dependencies only once,
# without the flags.

# shellcheck disable=SC2034 # for those scripts
host=$(rustc -vV | sed -n 's/^host: //p')
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")/checked
export CARGO_TARGET_DIR

# On Linux, ci/stacks.rs makes model checkers three times as fast.
if [ "$(uname -s)" = Linux ]; then
  export STACKS=$CARGO_TARGET_DIR/stacks.so
  mkdir -p "$CARGO_TARGET_DIR"
  rustc --edition 2024 -O -o "$STACKS" ci/stacks.rs
fi
