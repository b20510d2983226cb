#!/bin/sh
# Installs what the tests need, builds them and runs them. docs/contributing/testing.md describes
# the suites.
#
#   ./test.sh [FILTER]...              the regular suite, or its tests whose names contain a FILTER
#   ./test.sh --long PART [FILTER]...  one part of the long suite: see cluster-tests/long-parts.txt
#   ./test.sh --long [FILTER]...       the regular suite and all parts of the long suite
#   ./test.sh --optimised [FILTER]...  only the regular tests that `cargo test --workspace` omits
#   ./test.sh --build [--optimised]    only installs and builds
#   ./test.sh OPTION...                passes all arguments to cargo test, as in -- --nocapture
#
# A test whose prerequisite cannot be installed is skipped, and listed at the end.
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
schedule=.config/nextest.toml
# .ci/run reads this file.
skipped=$target/skipped-tests

# build ARGUMENT...: builds with these arguments of cargo test. For each test binary, prints the
# name of its package's directory, a slash and its path.
build() {
    built=$(cargo test --no-run --message-format=json-render-diagnostics "$@")
    echo "$built" | grep '"profile":{[^}]*"test":true' |
        sed -n 's|.*"manifest_path":"[^"]*/\([^/"]*/\)Cargo.toml".*"executable":"\([^"]*\)".*|\1\2|p'
}

# list_tests BINARIES ARGUMENT...: prints the tests that these arguments of libtest select.
list_tests() {
    listed=$(echo "$1" | {
        shift
        while read -r binary; do
            [ -z "$binary" ] || "${binary#*/}" --list "$@" || exit
        done
    })
    echo "$listed" | sed -n 's/: test$//p'
}

# Prints the tests of the package cluster-tests. No other test has a prerequisite.
process_tests() {
    list_tests "$(echo "$binaries" | grep '^cluster-tests/')"
}

# Prints the tests that `cargo test` ignores only because they are slow without optimisation.
slow_tests() {
    marked=$(list_tests "$(echo "$binaries" | grep -E '^(proto|apps)/.*/it-[^/]*$')" --ignored)
    echo "$marked" | without "$(echo "$marked" | cluster-tests/select.sh $parts | cut -d ' ' -f 2)"
}

# Prints the tests that are not in the regular suite.
ignored_tests() {
    list_tests "$binaries" --ignored | without "$(slow_tests)"
}

# without NAMES: copies the lines that are not among NAMES.
without() {
    grep -vxF "$1" || true
}

# Fails if a selector matches no test, as after a module was renamed. tidy checks the long parts.
check_selectors() {
    process_tests | cluster-tests/select.sh $prerequisites --check
    all=$(list_tests "$binaries")
    grep -o 'test(/[^/]*/)' $schedule | cut -d / -f 2 | while read -r pattern; do
        echo "$all" | grep -E "$pattern" >/dev/null && continue
        echo "$schedule: $pattern matches no test" >&2
        exit 1
    done
}

# Provides the prerequisites of the selected tests. Writes "TEST: REASONS" to $skipped for each test
# that lacks one.
provide() {
    needs=$(echo "$selected" | grep -xF "$(process_tests)" | cluster-tests/select.sh $prerequisites)
    names=$(echo "$needs" | cut -d ' ' -f 1 | uniq)
    reasons=$(cluster-tests/provide.sh $names)
    mkdir -p "$target"
    echo "$reasons" | while read -r name reason; do
        echo "$needs" | awk -v name="$name" -v why="$reason" 'NF && $1 == name { print $2 "\t" why }'
    done | awk -F '\t' '
        { why[$1] = why[$1] "; " $2 }
        END { for (test in why) print test ":" substr(why[test], 2) }
    ' | sort >"$skipped"
    skips=$(sed 's/: .*//' "$skipped")
}

# shellcheck disable=SC2317 # A trap calls it.
report_skipped() {
    sed 's/^/test.sh: SKIPPED /' "$skipped"
    packages=$(echo "$reasons" | sed -n 's/.* needs the package //p' | sort -u | paste -sd ' ')
    [ -z "$packages" ] || echo "test.sh: to skip fewer tests, run as root: apt-get install $packages"
} >&2

# Runs the selected tests of the profile `suite`, side by side if this machine allows it.
run_optimised() {
    export TEST_CALLRING_BINARY="$target/suite/callring"
    # Each site scenario would otherwise compile all their Python modules again.
    export PYTHONPYCACHEPREFIX="$target/pycache" PYTHONDONTWRITEBYTECODE=
    set -- $optimised -- --include-ignored --exact $selected
    why_serial=
    cargo nextest --version >/dev/null 2>&1 || why_serial="cargo-nextest is not installed"
    if cluster-tests/isolate.sh true 2>/dev/null; then
        host=$(rustc -vV | sed -n 's/^host: //p')
        set -- --config "target.$host.runner = ['$PWD/cluster-tests/isolate.sh']" "$@"
    else
        why_serial="network namespaces are not available"
    fi

    if [ -z "$why_serial" ]; then
        cargo nextest run --cargo-profile suite ${long:+--profile long} "$@"
    else
        echo "test.sh: $why_serial, so process tests run one at a time." >&2
        cargo test --profile suite "$@"
    fi
}

long=
part=
only_build=
case ${1:-} in
--long) long=yes && shift ;;
--build) only_build=yes && shift ;;
esac
only_optimised=
if [ -z "$long" ] && [ "${1:-}" = --optimised ]; then
    only_optimised=yes
    shift
fi
if [ -n "$long" ] && grep -o '^[a-z][^ ]*' $parts | grep -qxF -- "${1:-}"; then
    part=$1
    shift
fi
for_cargo=
separator=--
profile=--profile=suite
for argument in "$@"; do
    case $argument in
    -r | --release | --profile | --profile=*) for_cargo=yes profile=--features=sabotage ;;
    --) for_cargo=yes separator= ;;
    -*) for_cargo=yes ;;
    esac
done
if [ -n "$for_cargo" ] && [ -n "$long$only_build$only_optimised" ]; then
    echo "test.sh: --long, --build and --optimised take no other option, but got: $*" >&2
    exit 2
fi
filters=$*

if [ -n "$for_cargo" ]; then
    # The process tests then build the binaries themselves, and run one at a time.
    set -- --workspace --features suite $profile "$@" $separator
    case " $* " in
    *" --doc "* | *" --no-run "* | *" --list "* | *" --help "* | *" -h "*) exec cargo test "$@" ;;
    esac
    binaries=$(build "$@")
    selected=$(cargo test "$@" --list 2>/dev/null | sed -n 's/: test$//p')
    case " $* " in
    *" --ignored "* | *" --include-ignored "*) ;;
    *)
        ignored=$(ignored_tests)
        selected=$(echo "$selected" | without "$ignored")
        set -- "$@" --include-ignored
        for name in $ignored; do set -- "$@" --skip "$name"; done
        ;;
    esac
    provide
    trap report_skipped EXIT
    for name in $skips; do set -- "$@" --skip "$name"; done
    cargo test "$@"
    exit
fi

if [ -z "$filters$part" ]; then
    # The engines are downloaded during the build. `provide` reports a failure.
    cluster-tests/provide.sh rtpengine-trixie rtpengine-sid >/dev/null &
fi

# Chooses what to build in the profile `suite`.
processes="--locked --features suite -p cluster-tests --test it"
simulations="-p callring-sim -p callring-proto -p callring-apps"
case $long:$part in
# These include long tests of other packages.
yes: | yes:random-faults) optimised="--locked --features suite --workspace --tests" ;;
yes:*) optimised=$processes ;;
*)
    optimised="$processes $simulations"
    if [ -n "$filters" ]; then
        # Filters that are the full names of process tests need no other build.
        binaries=$(build --profile suite $processes)
        if [ -z "$(printf '%s\n' "$@" | without "$(process_tests)")" ]; then
            optimised=$processes only_optimised=yes
        fi
    fi
    ;;
esac
binaries=$(build --profile suite $optimised)
cargo build --locked --profile suite --bin callring --example digest
wait
ignored=$(ignored_tests)
check_selectors

matching=$(list_tests "$binaries" "$@")
if [ -n "$long" ]; then
    selected=$(
        [ -n "$part" ] || echo "$matching" | without "$ignored"
        echo "$matching" | grep -xF "$ignored" | cluster-tests/select.sh $parts |
            awk -v part="$part" 'part == "" || $1 == part { print $2 }'
    )
else
    need_optimisation=$(
        list_tests "$(echo "$binaries" | grep -E '^(cluster-tests|sim)/')"
        slow_tests
    )
    selected=$(echo "$matching" | grep -xF "$need_optimisation" | without "$ignored")
fi

# The other regular tests are those of `cargo test --workspace`.
unoptimised=
if [ -z "$long$only_optimised" ]; then
    others=$(build --locked --workspace)
    unoptimised=$(list_tests "$others" "$@" | without "$(list_tests "$others" --ignored)")
fi
if [ -z "$selected$unoptimised" ]; then
    echo "test.sh: no test name${part:+ in part $part} contains: $filters" >&2
    exit 4
fi

provide
[ -z "$only_build" ] || exit 0
trap report_skipped EXIT
selected=$(echo "$selected" | without "$skips")
if [ -z "$selected$unoptimised" ]; then
    echo "test.sh: all selected tests are skipped" >&2
    exit 4
fi

status=0
[ -z "$unoptimised" ] || cargo test --locked --workspace --no-fail-fast -- "$@" || status=$?
[ -z "$selected" ] || run_optimised || status=$?
if [ -n "$long" ] && [ -z "$filters$part" ]; then
    cargo test --locked --workspace --features suite --profile suite --doc || status=$?
fi
exit $status
