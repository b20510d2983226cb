#!/bin/sh
# Builds target/pgo/callring: the dist profile with profile-guided optimisation (PGO).
#
# It builds an instrumented binary, runs benches/train.py on it over loopback, and builds again with
# the recorded profile. It needs Python, SIPp and the llvm-profdata of the compiler's LLVM version.
# With --check, it only tests for those. The training of audio also needs rtpengine and espeak-ng.
set -eu
cd "$(dirname "$0")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
[ -x "$profdata" ] || profdata=llvm-profdata-$llvm
for program in "$profdata" sipp python3; do
    if ! command -v "$program" >/dev/null; then
        echo "build-pgo: $program is missing. Run: rustup component add llvm-tools" \
            "&& apt-get install sip-tester python3" >&2
        exit 1
    fi
done
[ "${1:-}" != --check ] || exit 0

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
out=$target/pgo
# With --target, the flags do not apply to build scripts. With a profile, fat LTO takes several
# times as long as thin LTO to generate code.
build() {
    cargo build --profile dist --locked --bin callring --target "$host" --target-dir "$out" \
        --config "build.rustflags=[$1]" --config 'profile.dist.lto="thin"'
}
# These variables would override the flags above.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS

# The load generators, with the features of ./test.sh.
cargo build --profile suite --locked --features suite -p cluster-tests --bin tools

rm -rf "$out/samples"
build "'-Cprofile-generate=$out/samples', '-Cdebuginfo=0'"
python3 -B benches/train.py "$out/$host/dist" "$target/suite/tools"
"$profdata" merge --output "$out/callring.profdata" "$out/samples"
build "'-Cprofile-use=$out/callring.profdata'"
cp "$out/$host/dist/callring" "$out/callring"
echo "$out/callring"
