#!/bin/sh
# Installs what the tests need, builds them and runs them. docs/testing.md describes the suites.
#
#   ./test.sh [FILTER]...              the regular suite, or its tests whose names contain a FILTER
#   ./test.sh --long PART [FILTER]...  one part of the long suite: see cluster-tests/long-parts.txt
#   ./test.sh --long [FILTER]...       the regular suite and all parts of the long suite
#   ./test.sh --build                  only installs and builds
#   ./test.sh OPTION...                passes all arguments to cargo test, as in -- --nocapture
#
# Test names contain neither spaces nor wildcards, so lists of them are split into words.
# shellcheck disable=SC2086
set -euf
cd "$(dirname "$0")"
# nft and ip are in sbin, which is not in every user's path.
export PATH="$PATH:/usr/sbin:/sbin"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
parts=cluster-tests/long-parts.txt
prerequisites=cluster-tests/prerequisites.txt

# keys FILE: prints the first word of each line, once.
keys() {
    awk '/^[a-z]/ && !seen[$1]++ { print $1 }' "$1"
}

# values FILE KEY: prints the other words of the lines that begin with KEY.
values() {
    awk -v key="$2" '$1 == key { for (at = 2; at <= NF; at++) print $at }' "$1"
}

# list_tests ARGUMENT...: prints the names of the tests that these arguments of libtest select.
list_tests() {
    listed=$(cargo test --quiet --locked --workspace --profile suite --tests -- --list "$@")
    echo "$listed" | sed -n 's/: test$//p'
}

# in_parts PART...: copies the names of the tests that are in one of the parts.
in_parts() {
    prefixes=$(for one in "$@"; do values $parts "$one"; done | paste -sd '|')
    grep -E "(^|::)($prefixes)[^:]*\$" || true
}

# fetch NAME: runs a download. If it fails, the tests that need it are skipped.
fetch() {
    rm -f "$target/$1/missing"
    "./cluster-tests/fetch-$1.sh" "$target/$1" && return
    mkdir -p "$target/$1"
    echo "cluster-tests/fetch-$1.sh failed" >"$target/$1/missing"
}

# provide PREREQUISITE: fetches or builds what is too costly to provide unless a test needs it.
provide() {
    case $1 in
    asterisk | pipecat) fetch "$1" ;;
    released/*) ./cluster-tests/build-release.sh "${1#*/}" "$target" ;;
    esac
}

# why_missing PREREQUISITE: prints nothing if this machine has it.
why_missing() {
    if [ "$1" != root ]; then
        [ ! -e "$target/$1/missing" ] || cat "$target/$1/missing"
    elif [ "$(id -u)" -ne 0 ] || ! grep -qx allow /proc/self/setgroups; then
        echo "keepalived needs root, and not only in a user namespace"
    fi
}

# Prints the arguments of libtest that skip the tests without their prerequisites.
skip_arguments() {
    for prerequisite in $(keys $prerequisites); do
        [ -z "$(why_missing "$prerequisite")" ] ||
            values $prerequisites "$prerequisite" | sed 's/^/--skip /'
    done
}

long=
part=
only_build=
case ${1:-} in
--long) long=yes && shift ;;
--build) only_build=yes && shift ;;
esac
if [ -n "$long" ] && keys $parts | grep -qxF -- "${1:-}"; then
    part=$1
    shift
fi
for_cargo=
separator=--
profile=--profile=suite
for argument in "$@"; do
    case $argument in
    -r | --release | --profile | --profile=*) for_cargo=yes profile= ;;
    --) for_cargo=yes separator= ;;
    -*) for_cargo=yes ;;
    esac
done
if [ -n "$for_cargo" ] && [ -n "$long$only_build" ]; then
    echo "test.sh: --long and --build take no other option, but got: $*" >&2
    exit 2
fi
filters=$*
./cluster-tests/setup.sh ${long:+long}
if [ -n "$for_cargo" ]; then
    # The process tests then build the binaries themselves, and run one at a time.
    skips=$(skip_arguments | paste -sd ' ')
    [ -z "$skips" ] || echo "test.sh: prerequisites are missing, so adding $skips" >&2
    export TEST_SKIP_ARGUMENTS="$skips"
    exec cargo test --workspace ${profile:+"$profile"} "$@" $separator $skips
fi

# The engines are downloaded during the build.
for release in trixie sid; do
    ./cluster-tests/fetch-rtpengine.sh $release "$target/rtpengine-$release"
done &
engines=$!
cargo test --locked --workspace --profile suite --no-run
wait $engines

ignored=$(list_tests --ignored "$@")
selected=
if [ -z "$part" ]; then
    all=$(list_tests "$@")
    selected=$(echo "$all" | grep -vxF "$ignored" || true)
fi
if [ -n "$long" ]; then
    chosen=${part:-$(keys $parts)}
    selected=$(echo "$selected" && echo "$ignored" | in_parts $chosen)
fi
if [ -z "$selected" ]; then
    echo "test.sh: no test name${part:+ in part $part} contains: $filters" >&2
    exit 4
fi

# .ci/run reads this file.
skipped=$target/skipped-tests
: >"$skipped"
for prerequisite in $(keys $prerequisites); do
    patterns=$(values $prerequisites "$prerequisite")
    users=$(echo "$selected" | grep -F "$patterns") || continue
    provide "$prerequisite"
    reason=$(why_missing "$prerequisite")
    [ -n "$reason" ] || continue
    for name in $users; do echo "$name: $reason"; done >>"$skipped"
    selected=$(echo "$selected" | grep -vF "$patterns" || true)
done
[ -z "$only_build" ] || exit 0
trap 'sed "s/^/test.sh: SKIPPED /" "$skipped" >&2' EXIT
if [ -z "$selected" ]; then
    echo "test.sh: all selected tests are skipped" >&2
    exit 4
fi
export TEST_CALLRING_BINARY="$target/suite/callring"
# For the tests that run other tests.
TEST_SKIP_ARGUMENTS=$(skip_arguments)
export TEST_SKIP_ARGUMENTS

if ! ./cluster-tests/isolate.sh true; then
    echo "test.sh: cannot create a network namespace. Run as root, or allow user namespaces." >&2
    exit 1
fi
host=$(rustc -vV | sed -n 's/^host: //p')
runner="target.$host.runner = ['$PWD/cluster-tests/isolate.sh']"

set -- ${long:+--include-ignored} --exact $selected
if cargo nextest --version >/dev/null 2>&1; then
    cargo nextest run --config "$runner" --locked --workspace --cargo-profile suite \
        ${long:+--profile long} -- "$@"
else
    echo "test.sh: cargo-nextest is not installed, so process tests run one at a time." >&2
    cargo test --config "$runner" --locked --workspace --profile suite --tests -- "$@"
fi
[ -n "$filters$part" ] || cargo test --locked --workspace --profile suite --doc
