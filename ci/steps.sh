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

step_lint() {
  need shellcheck ruff mypy
  local scripts
  local older=(api asan cluster fuzz instructions loom lost-writes miri mutations package page shuttle tsan)
  mapfile -t scripts < <(git grep --untracked -lE '^(#!.*(bash|/sh)|# shellcheck shell=bash)$' -- \
    .ci ci packaging "${older[@]/#/:!ci/}")
  shellcheck --external-sources "${scripts[@]}"
  ruff check --no-cache ci ci/soak disruptor-server/tests/clients
  ruff format --no-cache --check ci ci/soak disruptor-server/tests/clients
  mypy --strict --cache-dir "${target:?}/mypy" disruptor-server/tests/clients
  mypy --strict --cache-dir "${target:?}/mypy" ci/idle.py ci/soak
  mypy --strict --cache-dir "${target:?}/mypy" ci/moved.py ci/passes.py ci/promises ci/reference.py \
    ci/tutorial.py
  python3 -m unittest discover --start-directory ci/promises
}

step_clippy() {
  cargo clippy --locked --workspace --all-targets --all-features -- -D warnings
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
  cargo test
}

# Builds what `cargo test` builds, and the harness of `ci/cluster`.
build_programs() {
  cargo build --quiet --profile test --tests --bins --examples
}

step_promises() {
  build_programs
  python3 ci/promises "$DISRUPTOR"
}

# The ignored tests need a nats-server, except for those of `lost-writes` and `fix` and those that others
# start.
step_nats_tests() {
  ci/nats cargo test --quiet --tests -- --ignored --exact --skip child \
    --skip events_that_a_disk_refused_never_count_as_durable --skip handle::joins_with_a_live_producer \
    --skip quickfix::quickfix_trades_and_recovers_gaps_in_both_directions
}

# The exchange's FIX gateway with a real client. QuickFIX's headers don't compile as C++17.
step_fix() {
  need c++
  export QUICKFIX_CLIENT=${target:?}/quickfix-client QUICKFIX_DICTIONARY=${tools:?}/quickfix/FIX44.xml
  c++ -std=c++14 -Wall -Wextra -Werror -Wno-deprecated -o "$QUICKFIX_CLIENT" \
    examples/market/tests/quickfix/client.cpp -lquickfix -pthread
  cargo test --quiet --test exchange -- --ignored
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

members() {
  cargo tree --depth 0 --prefix none "$@" | awk 'NF { print $1 }' | sort
}

# The features: on their libraries, on disks that fail, and in processes that die at every step. This also
# takes every package that `cargo test` leaves out.
step_feature_tests() {
  local packages
  mapfile -t packages < <(comm -23 <(members --workspace) <(members))
  packages+=(disruptor-{runtime,journal,crash,engine,ipc,service} market ui)
  cargo test --all-features "${packages[@]/#/--package=}"
}
