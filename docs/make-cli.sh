#!/bin/sh
# Runs the examples of docs/cli.md on a test cluster and writes their output into the page. If the
# output differs only in values such as ports and times, the page is left as it is. Needs rtpengine.
set -eu
cd "$(dirname "$0")/.."
CALLRING_WRITE_PAGE=1 cargo test --locked -p cluster-tests --features suite --test it cli_page::the_page_is_current
