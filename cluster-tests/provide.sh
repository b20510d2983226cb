#!/bin/sh
# Installs, fetches or builds prerequisites of tests: see prerequisites.txt.
#
#   provide.sh PREREQUISITE...
#
# Prints "PREREQUISITE REASON" for each that this machine cannot provide, which is not a failure.
set -euf
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# report PREREQUISITE: prints the reason that a script has left in the prerequisite's directory.
report() {
    [ ! -e "$target/$1/missing" ] || echo "$1 $(cat "$target/$1/missing")"
}

# fetch PREREQUISITE SCRIPT [ARGUMENT]: runs a download into the prerequisite's directory.
fetch() {
    rm -f "$target/$1/missing"
    if ! "cluster-tests/$2" ${3:+"$3"} "$target/$1" >&2; then
        mkdir -p "$target/$1"
        echo "cluster-tests/$2 could not download $1" >"$target/$1/missing"
    fi
    report "$1"
}

# Packages come first, because the other prerequisites need some of them.
packaged=
for name in "$@"; do
    case $name in
    asterisk | fuzzer | pipecat | seaweedfs | whisper | rtpengine-* | released/* | namespaces | root) ;;
    *) packaged="$packaged $name" ;;
    esac
done
# shellcheck disable=SC2086 # a list of names
[ -z "$packaged" ] || cluster-tests/setup.sh only $packaged

for name in "$@"; do
    case $name in
    asterisk | pipecat | seaweedfs | whisper) fetch "$name" "fetch-$name.sh" ;;
    rtpengine-*) fetch "$name" fetch-rtpengine.sh "${name#*-}" ;;
    released/*)
        cluster-tests/build-release.sh "${name#*/}" "$target" >&2
        report "$name"
        ;;
    fuzzer)
        # The test builds it in a namespace, from which cargo cannot download.
        cargo fetch --locked --manifest-path proto/fuzz/Cargo.toml ||
            echo "$name cargo could not fetch the fuzzer's dependencies"
        ;;
    namespaces)
        cluster-tests/isolate.sh true ||
            echo "$name cannot create a network namespace: run as root, or allow user namespaces"
        ;;
    root)
        if [ "$(id -u)" -ne 0 ] || ! grep -qx allow /proc/self/setgroups; then
            echo "$name keepalived needs root, and not only in a user namespace"
        fi
        ;;
    esac
done
