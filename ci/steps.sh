# shellcheck shell=bash
# The steps of .ci/run that are too short for a script of their own.
#
# Cargo compiles dependencies again for each set of packages and features. So the steps keep to three sets:
# everything with all features, which is only checked; the default members; and the packages with features.

step_format() {
  cargo fmt --all --check
  cargo fmt --manifest-path benches/Cargo.toml --all --check
  cargo fmt --manifest-path fuzz/Cargo.toml --check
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
  # Scripts import their neighbours, and names repeat between directories.
  for directory in $(dirname "${python[@]}" | sort -u); do
    printf '%s\n' "${python[@]}" | grep -x "${directory//./\\.}/[^/]*" |
      xargs mypy --strict --scripts-are-modules --cache-dir "${target:?}/mypy/$directory"
  done
  python3 -m unittest discover --start-directory ci/promises
  nothing_is_untested
}

members() {
  cargo tree --depth 0 --prefix none "$@" | awk 'NF { print $1 }'
}

# Fails for a package or a test that no step would run.
nothing_is_untested() {
  local features untested
  read -ra features < <(builds_of feature-tests)
  untested=$(members --workspace --exclude order | grep -vxFf <(members && members "${features[@]}")) || true
  [ -z "$untested" ] || fail "add $untested to default-members, or to feature-tests in ci/inputs.toml"
  # Of the programs that need a nats-server, `ignored-tests` runs only the ignored tests.
  untested=$(git grep -A1 -E '^ *#\[(tokio::)?test' -- 'disruptor-*/tests/cluster*' 'disruptor-*/tests/replicat*' |
    grep -E '\bfn ') || true
  [ -z "$untested" ] || fail "add #[ignore] after #[test], or move the test to another program: $untested"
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

# Builds what `cargo test` builds, the harness of `ci/cluster`, and the service of `ci/promises`.
build_programs() {
  cargo build --quiet --profile test --tests --bins --examples
}

step_promises() {
  build_programs
  python3 ci/promises "$DISRUPTOR" "$PROGRAMS/warehouse" "$(ci/nats)"
}

# The examples of the documentation, most of which `cargo test` leaves out.
step_doctests() {
  cargo test --quiet --doc
}

# The tests that need a nats-server, wait for real time, or are stress runs. The others that are ignored belong
# to `lost-writes`, or are started by other tests.
step_ignored_tests() {
  export CARGO_PROFILE_DEV_DEBUG=false # for trybuild, whose project doesn't get our profile
  export RUST_TEST_THREADS=$((2 * RUST_TEST_THREADS))
  local unbuilt
  mapfile -t unbuilt < <(unbuilt_tests | grep -vxE 'lost_writes|shuttle|races|memory')
  ci/nats cargo test --quiet --tests "${unbuilt[@]/#/--test=}" -- --ignored --exact --skip child \
    --skip handle::joins_with_a_live_producer
}

# Lists the test programs that have `test = false`. The four that are left out above have their own steps.
unbuilt_tests() {
  cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
targets = (target for package in json.load(sys.stdin)["packages"] for target in package["targets"])
print(*{target["name"] for target in targets if target["kind"] == ["test"] and not target["test"]}, sep="\n")'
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
step_cluster() { build_programs && ci/cluster; }
