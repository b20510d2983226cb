#!/bin/sh
# Installs pipecat into a virtual environment at DIR, for the long tests of voice agents.
set -eu
dir=${1:?usage: fetch-pipecat.sh DIR}
version=1.15.0
[ ! -e "$dir/installed-$version" ] || exit 0
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet "pipecat-ai[websocket]==$version" uvicorn
touch "$dir/installed-$version"
