# shellcheck shell=bash
# What .ci/run and ci/slow share: how a step is run, and the steps that have no script of their own. A step is
# a function `step_NAME` of this file, or else the script ci/NAME.
#
# Cargo compiles dependencies again for each set of packages and features. So the gate keeps to three sets:
# everything with all features, which is only checked; the default members; and those of ci/feature-tests.

export CI=true    # snapshots are compared, not written
export NO_SKIPS=1 # a test that can't run fails
export STRESS=1   # stress tests run at their full length
# .cargo/config.toml chooses more threads than cores, which only suits steps whose tests wait a lot.
RUST_TEST_THREADS=$(nproc)
export RUST_TEST_THREADS
# No source changes during a run, so incremental compilation would be wasted.
export CARGO_INCREMENTAL=0
# These variables would change what a step checks.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS LOOM_MAX_PREEMPTIONS SHUTTLE_SECONDS EVENTS PROPTEST_CASES
unset FUZZ_RUNS SEEDS ROUNDS IDLE_ROUNDS UPDATE INSTA_UPDATE TRYBUILD DISRUPTOR_PROGRAM
unset KILLS SERVICE_KILLS LARGE ALONE MIRIFLAGS RUSTC RUSTDOC
unset DISRUPTOR_SEEDS DISRUPTOR_FUZZ_RUNS DISRUPTOR_CRASH_RUNS DISRUPTOR_CRASH_PASSES
source ci/tools.sh
export PROGRAMS=$target/debug DISRUPTOR=$target/debug/disruptor

steps=() chosen=() failed=() table=''
log=$(mktemp)
trap 'rm "$log"' EXIT

# Sets `chosen` to the arguments, or to all `steps` if there are none.
choose() {
  local name
  for name in "$@"; do
    [[ " ${steps[*]} " == *" $name "* ]] || fail "there is no step '$name': choose among ${steps[*]}"
  done
  chosen=("$@")
  # shellcheck disable=SC2034 # the caller reads it
  [ $# -gt 0 ] || chosen=("${steps[@]}")
}

# Runs a step, and notes its time and its outcome.
run() {
  local name=$1 command=step_${1//-/_} started=$SECONDS outcome line
  declare -F "$command" >/dev/null || command=ci/$name
  printf '\n== %s\n' "$name"
  # A function called with `||` ignores `set -e`, and would continue after a failed command.
  set +e
  (
    set -e
    "$command"
  ) 2>&1 | tee -a "$log"
  case $name:${PIPESTATUS[0]} in
  *:0) outcome=passed ;;
  miri:"$UNSUPPORTED_STATUS" | lost-writes:"$UNSUPPORTED_STATUS") ;&
  platforms:"$UNSUPPORTED_STATUS" | arm:"$UNSUPPORTED_STATUS") outcome="this machine can't run it" ;;
  *) outcome=FAILED failed+=("$name") ;;
  esac
  set -e
  printf -v line '%6d s  %-14s %s\n' $((SECONDS - started)) "$name" "$outcome"
  printf '== %s' "$line"
  table+=$line
}

# Prints the steps' times and outcomes, and the number of tests. It fails if a step has failed.
report() {
  # Whoever sees only the end of the output needs the failed tests' messages there.
  sed -n '/^---- .* stdout ----$/,/^\(stack backtrace\|failures\):$/p' "$log" | tail -n 40
  printf '\n%s%6d s  in all\n\n' "$table" $SECONDS
  [ ${#failed[@]} = 0 ] || echo "To repeat what failed: ${SEED:+SEED=$SEED }$0 ${failed[*]}"
  # A step can fail without a failed test.
  awk -v steps=${#failed[@]} '/^test result:/ { passed += $4; failed += $6 }
    END { printf "%d passed, %d failed\n", passed, (failed > steps ? failed : steps) }' "$log"
  [ ${#failed[@]} = 0 ]
}

step_format() {
  cargo fmt --all --check
  cargo fmt --manifest-path benches/Cargo.toml --all --check
  cargo fmt --manifest-path tests/fuzz/Cargo.toml --check
}

# Lists the files that match a pathspec or have this first line, so that no new script escapes a check.
scripts() {
  {
    git -c core.quotePath=false ls-files --cached --others --exclude-standard -- "$1"
    git -c core.quotePath=false grep --untracked -nIE "$2" | sed -n 's/^\([^:]*\):1:.*/\1/p'
  } | sed 's|^|./|' | sort -u
}

step_lint() {
  need actionlint mypy ruff shellcheck
  local shell python directory
  mapfile -t shell < <(scripts '*.sh' '^#(!.*\b(ba|da)?sh\b| shellcheck shell=)')
  shellcheck --external-sources "${shell[@]}"
  actionlint

  mapfile -t python < <(scripts '*.py' '^#!.*\bpython')
  ruff check --no-cache "${python[@]}"
  ruff format --no-cache --check "${python[@]}"
  # The tests import the Python client and their rig.
  local -x MYPYPATH=clients/python:tests/python
  # Scripts import their neighbours, and names repeat between directories.
  for directory in $(dirname "${python[@]}" | sort -u); do
    printf '%s\n' "${python[@]}" | grep -x "${directory//./\\.}/[^/]*" |
      xargs mypy --strict --scripts-are-modules --cache-dir "$target/mypy/$directory"
  done
  python3 ci/targets.py check
}

step_clippy() {
  # `--all-targets` and `--tests` leave out the test programs that have `test = false`, even beside `--test`.
  cargo clippy --locked --workspace --all-targets --all-features -- -D warnings
  cargo clippy --locked --workspace --test '*' --all-features -- -D warnings
  # Code that exists only without a feature is in these libraries.
  cargo clippy -p disruptor-runtime -p disruptor-journal -p disruptor-engine -p disruptor-ipc -- -D warnings
}

step_docs() {
  # With an example, cargo chooses the features that clippy had, and doesn't check the dependencies again.
  RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --workspace --all-features \
    --lib --bin disruptor --example hello
}

# The README's test command.
step_tests() {
  unset RUST_TEST_THREADS
  cargo test --locked --no-fail-fast
}

# The tests of the same programs that wait for real time, are stress runs, or need more than Rust. A `child`
# is a process that another test starts.
step_ignored_tests() {
  export CARGO_PROFILE_DEV_DEBUG=false # for trybuild, whose project doesn't get our profile
  export RUST_TEST_THREADS=$((2 * RUST_TEST_THREADS))
  ci/nats cargo test --locked --no-fail-fast --tests -- --ignored --exact --skip child --skip handle::child
}

# Builds the programs and the examples. Because of the examples, cargo chooses the features of `cargo test`.
build_programs() {
  cargo build --quiet --locked --profile test --bins --examples
}

# The tests of whole clusters run in virtual time, where a busy machine can't let a lease expire.
step_cluster_tests() {
  build_programs
  CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER=$PWD/ci/virtual \
    cargo test --locked --no-fail-fast --test cluster -- --include-ignored
}

step_reopen() { build_programs && python3 ci/reopen "$PROGRAMS"; }
step_references() { build_programs && python3 ci/reference.py --check "$DISRUPTOR"; }
step_scenarios() { build_programs && ci/explore kept; }

step_all_features() { ci/feature-tests --all; }
step_order() { cargo test --locked -p order; }

# Short runs of each topology, and of events between processes. The examples check every result.
step_examples() {
  build_programs
  local examples=$PROGRAMS/examples topology wait shape
  for topology in unicast unicast-batch pipeline diamond multicast sequencer sequencer-batch; do
    for wait in Yielding Blocking; do
      "$examples/throughput" "$topology" 300000 "$wait"
    done
  done
  "$examples/waits" 100
  for shape in ping-pong throughput fan-out; do
    "$examples/processes" "$shape" 20000
  done
  "$examples/processes" death 3
}

step_book() { build_programs && ci/book "$DISRUPTOR"; }
step_quickstart() { build_programs && ci/quickstart "$DISRUPTOR"; }
step_api() { build_programs && ci/api; }
step_page() { build_programs && ci/page; }
step_clients() { build_programs && ci/clients; }
step_sessions() { build_programs && ci/sessions; }
step_cluster() { build_programs && ci/cluster; }
step_explore() { build_programs && ci/explore; }
