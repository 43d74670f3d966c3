# What is done often. `verify` never writes to the sources; `fix` does.

# List the recipes
default:
    @just --list

# A local cluster of three nodes
dev *args:
    cargo dev {{args}}

# Format, style and linters
check *args:
    .ci/check {{args}}

# What every change must pass
verify:
    .ci/run

# Format, and apply what clippy can by itself
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Tests of one crate, or of all
test crate="":
    cargo test {{ if crate == "" { "--workspace" } else { "-p " + crate } }}

# The tests that `verify` leaves out, or some parts of them
test-long *parts:
    .ci/long {{parts}}

# Simulate fresh seeds and search for the rare planted bugs, for a time such as 30m or 2h
soak duration *args:
    cargo run --locked --config profile.dev.package.validit.debug-assertions=true \
        -p cluster-tests -- simulate-for {{quote(duration)}} {{args}}

# The files of a release, in target/dist; `just dist x86_64 aarch64` for both architectures
dist *architectures:
    server/package/dist {{architectures}}

# The Helm chart, against a real Kubernetes control plane (as root)
test-chart *scenarios:
    cargo build --release
    cluster-tests/tests/kubernetes/run "${CARGO_TARGET_DIR:-target}/release/larder" {{scenarios}}

# Upgrade a cluster of an earlier version, node by node and under load
upgrade-from commit:
    cluster-tests/upgrade-from {{commit}}

# Larder and redis-server side by side
compare *args:
    cargo run --release -p benches -- plain --suite strings --details {{args}}

# The leaders of three nodes, and redis-server with two replicas
bench-cluster *args:
    cargo run --release -p benches -- plain --nodes 3 --route leaders --details {{args}}

# Micro-benchmarks
micro *args:
    cargo bench -p micro-benches -- {{args}}

# The tests of what handles bytes, under AddressSanitizer (needs a nightly toolchain)
address-sanitizer:
    RUSTFLAGS=-Zsanitizer=address ASAN_OPTIONS=detect_leaks=0 cargo +nightly test --lib \
        --target x86_64-unknown-linux-gnu --target-dir target/address-sanitizer \
        -p larder -p larder-keyspace -p larder-rdb -p larder-commands -p larder-replication
