#!/bin/sh
# Installs what the tests need, builds them and runs them. docs/testing.md describes the suites.
#
#   ./test.sh [FILTER]...          the regular suite, or its tests whose names contain a FILTER
#   ./test.sh --long [FILTER]...   also the soak tests, many simulator seeds and all scenarios
#   ./test.sh --build              only installs and builds
#   ./test.sh OPTION...            passes all arguments to cargo test, as in -- --nocapture
set -eu
cd "$(dirname "$0")"
# nft and ip are in sbin, which is not in every user's path.
export PATH="$PATH:/usr/sbin:/sbin"

long=
only_build=
case ${1:-} in
--long) long=yes && shift ;;
--build) only_build=yes && shift ;;
esac
for_cargo=
profile=--profile=suite
for argument in "$@"; do
    case $argument in
    -r | --release | --profile | --profile=*) for_cargo=yes profile= ;;
    -*) for_cargo=yes ;;
    esac
done
if [ -n "$for_cargo" ] && [ -n "$long$only_build" ]; then
    echo "test.sh: --long and --build take no other option, but got: $*" >&2
    exit 2
fi
filters=$*
./cluster-tests/setup.sh ${long:+sipjs}
# The process tests then build the binary themselves, and run one at a time.
[ -z "$for_cargo" ] || exec cargo test --workspace ${profile:+"$profile"} "$@"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# Builds the last release, which the upgrade tests run beside this build.
build_release() {
    commit=3bb3eee
    source=$target/released/$commit
    if [ ! -d "$source" ]; then
        mkdir -p "$source.new"
        git archive --output "$source.tar" $commit
        tar -xf "$source.tar" -C "$source.new"
        rm "$source.tar"
        mv "$source.new" "$source"
    fi
    CARGO_PROFILE_DEV_DEBUG=false cargo build --locked --bin callring \
        --manifest-path "$source/Cargo.toml" --target-dir "$source/target"
    export TEST_RELEASED_BINARY="$source/target/debug/callring"
    # The scenario full-join-upgrade knows it by this name.
    export BEFORE="$TEST_RELEASED_BINARY"
}
[ -z "$long" ] || ./cluster-tests/fetch-asterisk.sh "$target/asterisk"
[ -z "$long" ] || ./cluster-tests/fetch-pipecat.sh "$target/pipecat"
[ -z "$long" ] || build_release

# The engines are downloaded during the build.
for release in trixie sid; do
    ./cluster-tests/fetch-rtpengine.sh $release "$target/rtpengine-$release"
done &
engines=$!
cargo test --locked --workspace --profile suite --no-run
wait $engines
[ -z "$only_build" ] || exit 0
export TEST_CALLRING_BINARY="$target/suite/callring"

if ! ./cluster-tests/isolate.sh true; then
    echo "test.sh: cannot create a network namespace. Run as root, or allow user namespaces." >&2
    exit 1
fi
host=$(rustc -vV | sed -n 's/^host: //p')
runner="target.$host.runner = ['$PWD/cluster-tests/isolate.sh']"

# The long suite runs the ignored tests, except for these: one is started by another test, and
# two only print measurements.
[ -z "$long" ] || set -- "$@" --include-ignored \
    --skip addresses::tests::moves --skip speed_of_a_lane --skip fuzz::survey

if cargo nextest --version >/dev/null 2>&1; then
    cargo nextest run --config "$runner" --locked --workspace --cargo-profile suite \
        ${long:+--profile long} -- "$@"
    # nextest does not run the examples in doc comments.
    [ -n "$filters" ] || cargo test --locked --workspace --profile suite --doc
else
    echo "test.sh: cargo-nextest is not installed, so process tests run one at a time." >&2
    # Unlike nextest, cargo test passes when it finds no test.
    if [ -n "$filters" ]; then
        found=$(cargo test --quiet --locked --workspace --profile suite --tests -- --list "$@")
        if ! echo "$found" | grep -q ': test$'; then
            echo "test.sh: no test name contains: $filters" >&2
            exit 4
        fi
    fi
    cargo test --config "$runner" --locked --workspace --profile suite -- "$@"
fi
