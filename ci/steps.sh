# shellcheck shell=bash
# The steps of .ci/run that are too short for a script of their own.
#
# Cargo compiles dependencies again for each set of packages and features. So the steps keep to three sets:
# everything with all features, which is only checked; the default members; and the packages with features.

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
  # These scripts are older than this step.
  local exempt='^\./(benches/compile-time/measure|ci/(checked\.sh|cluster|miri|package|sanitizer\.sh))$'
  mapfile -t shell < <(scripts '*.sh' '^#(!.*\b(ba|da)?sh\b| shellcheck shell=)' | grep -Ev "$exempt")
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
      xargs mypy --strict --scripts-are-modules --cache-dir "${target:?}/mypy/$directory"
  done
}

step_clippy() {
  # `--all-targets` leaves out the test programs that `cargo test` doesn't build.
  cargo clippy --locked --workspace --lib --bins --tests --test '*' --examples --benches --all-features -- \
    -D warnings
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
  cargo test
}

# The test programs that take too long to compile for `cargo test`. Cargo can't select only those without
# choosing other features, so this runs them itself.
step_large_tests() {
  local targets directory program
  mapfile -t targets < <(all_test_targets)
  cargo test --quiet --no-run --message-format=json-render-diagnostics "${targets[@]}" | python3 -c '
import json, os, sys
for built in map(json.loads, sys.stdin):
    if built.get("executable") and built["profile"]["test"] and not built["target"]["test"]:
        print(os.path.dirname(built["manifest_path"]), built["executable"], sep="\t")' |
    while IFS=$'\t' read -r directory program; do
      (cd "$directory" && CARGO_MANIFEST_DIR=$directory RUST_TEST_THREADS=8 "$program" </dev/null)
    done
}

# Builds what `cargo test` builds, the harness of `ci/cluster`, and the service of `ci/promises`.
build_programs() {
  cargo build --quiet --profile test --tests --bins --examples
}

step_promises() {
  build_programs
  python3 ci/reopen "$PROGRAMS"
}

# The examples of the documentation, most of which `cargo test` leaves out.
step_doctests() {
  cargo test --quiet --doc
}

# The tests that wait for real time, are stress runs, or need a nats-server in a program that otherwise doesn't.
# The others that are ignored have their own steps, or are started by other tests.
step_ignored_tests() {
  export CARGO_PROFILE_DEV_DEBUG=false # for trybuild, whose project doesn't get our profile
  export RUST_TEST_THREADS=$((2 * RUST_TEST_THREADS))
  local targets
  mapfile -t targets < <(all_test_targets)
  ci/nats cargo test "${targets[@]}" -- --ignored --exact --skip child
}

# Lists cargo's arguments for the tests of the default members, apart from programs that have their own steps.
# Each program is named, because `--tests` would leave out those with `test = false`, even if they are named.
all_test_targets() {
  printf '%s\n' --lib --bin=disruptor --bin=ledger
  cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
metadata = json.load(sys.stdin)
packages = (it for it in metadata["packages"] if it["id"] in metadata["workspace_default_members"])
targets = (it for package in packages for it in package["targets"] if it["kind"] == ["test"])
print(*{it["name"] for it in targets if not it.get("required-features")}, sep="\n")' |
    grep -vxE 'cluster|replication|lost_writes|shuttle|races|memory|service' |
    grep -vxE 'failures|lifecycle|placement|pollers|publishing' | sed 's/^/--test=/'
}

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
step_packages() { build_programs && ci/quickstart "$DISRUPTOR"; }
step_api() { build_programs && ci/api; }
step_page() { build_programs && ci/page; }
step_clients() { build_programs && ci/clients; }
step_sessions() { build_programs && ci/sessions; }
step_cluster() { build_programs && ci/cluster; }
