# What has to pass before a merge is in .ci/run, so that it can be run anywhere.
name: CI
on:
  push: {branches: [main]}
  pull_request:
permissions: {contents: read}
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the upgrade test builds the last release
      - uses: taiki-e/install-action@nextest
      - uses: Swatinem/rust-cache@v2 # the compiled dependencies
      # Each test runs in a network namespace of its own.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
      # These scenarios need root for keepalived and for file permissions.
      - run: sudo python3 cluster-tests/tests/site/play.py target/suite/callring example-site deploy-
