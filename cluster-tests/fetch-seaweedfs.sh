#!/bin/sh
# Provides the S3 server SeaweedFS as DIR/bin/weed: the installed one, or else conda-forge's.
set -eu
dir=${1:?usage: fetch-seaweedfs.sh DIR}
[ ! -x "$dir/bin/weed" ] || exit 0
rm -rf "$dir"
if weed=$(command -v weed); then
    mkdir -p "$dir/bin"
    ln -s "$weed" "$dir/bin/weed"
else
    micromamba create --quiet --yes --prefix "$dir" --override-channels --channel conda-forge \
        'seaweedfs>=4'
fi
