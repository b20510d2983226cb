#!/bin/sh
# Builds a release from the Git history as TARGET/released/COMMIT/callring, for the upgrade tests.
#
#   build-release.sh COMMIT TARGET
#
# If the clone lacks the commit, TARGET/released/COMMIT/missing explains why the tests are skipped.
set -eu

if [ $# -ne 2 ]; then
    echo "usage: build-release.sh COMMIT TARGET" >&2
    exit 2
fi
commit=$1 target=$(realpath -m "$2")
dir=$target/released/$commit
cd "$(dirname "$0")/.."
[ ! -x "$dir/callring" ] || exit 0
mkdir -p "$dir/source"
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "this clone lacks release $commit; run git fetch --unshallow" >"$dir/missing"
    exit 0
fi
rm -f "$dir/missing"
echo "build-release: building $commit in $dir" >&2
# The files get the current time, so that cargo reuses no crate of another release.
git archive "$commit" | tar -xm -C "$dir/source"
sed -n '/^\[profile\./,$p' Cargo.toml >"$dir/profiles.toml"
cp .cargo/config.toml "$dir/cargo.toml"
cd "$dir/source"

# Reuse the libraries that the tests are built with, and compile only the release's own crates,
# without optimisation. That also keeps their files apart from those of this build. The example
# makes cargo select the same features as for tests.
set -- --profile suite --workspace --example lookup
set -- "$@" --config "$dir/profiles.toml" --config "$dir/cargo.toml"
for crate in $(cargo tree --locked --workspace --depth 0 --prefix none | cut -d ' ' -f 1); do
    set -- "$@" --config "profile.suite.package.$crate.opt-level=0" \
        --config "profile.suite.package.$crate.codegen-units=16" \
        --config "profile.suite.package.$crate.incremental=false"
done
export CARGO_BUILD_BUILD_DIR="$target"
cargo build --locked --bin callring --target-dir "$dir/target" "$@"
cp "$dir/target/suite/callring" "$dir/callring.new"
mv "$dir/callring.new" "$dir/callring"
rm -r "$dir/source" "$dir/target" "$dir/profiles.toml" "$dir/cargo.toml"
