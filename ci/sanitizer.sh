# shellcheck shell=bash
# Shared by the sanitizer scripts. The stable toolchain contains the sanitizers, but their compiler option is
# unstable and the standard library isn't instrumented.

target=x86_64-unknown-linux-gnu
export RUSTC_BOOTSTRAP=1 STRESS=1

cannot_run() {
  echo "${0##*/}: can't run: $1" >&2
  exit 1
}

# Compiles and runs a program with a known fault. If the sanitizer doesn't report it, the sanitizer doesn't
# work on this machine, and finding nothing would prove nothing.
works() {
  local kind=$1 program=$2 words=$3
  [ "$(rustc -vV | sed -n 's/host: //p')" = "$target" ] || cannot_run "this machine is no $target"
  built=$(mktemp -d)
  trap 'rm -rf "$built"' EXIT
  if ! rustc --edition 2024 -Copt-level=1 -Zsanitizer="$kind" -Cunsafe-allow-abi-mismatch=sanitizer \
    -o "$built/seeded" "ci/seeded/$program" 2>"$built/why"; then
    cannot_run "the toolchain has no $kind sanitizer: $(head -n 1 "$built/why")"
  fi
  if "$built/seeded" >"$built/said" 2>&1 || ! grep -q "$words" "$built/said"; then
    cannot_run "the seeded fault of ci/seeded/$program is not reported here: $(head -n 1 "$built/said")"
  fi
  echo "${0##*/}: the seeded fault of ci/seeded/$program is reported"
}

# Runs tests with a sanitizer, in a directory that all checks share, so that the macros are built only once.
sanitized() {
  local kind=$1
  shift
  # ci/tsan.awk needs line numbers in the reports, which other builds lack.
  CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/checked \
    CARGO_PROFILE_DEV_DEBUG=line-tables-only CARGO_PROFILE_TEST_DEBUG=line-tables-only \
    RUSTFLAGS="-Zsanitizer=$kind -Cunsafe-allow-abi-mismatch=sanitizer --cfg=sanitized" \
    cargo test --target "$target" "$@"
}
