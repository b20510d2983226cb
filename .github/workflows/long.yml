# The tests that take too long for every change.
name: Long suite
on:
  schedule: [{cron: "17 2 * * 0"}]
  workflow_dispatch:
permissions: {contents: read}
jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the upgrade tests build an earlier release
      - uses: taiki-e/install-action@nextest
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./test.sh --long
      # keepalived needs root.
      - run: sudo python3 cluster-tests/tests/site/play.py target/suite/callring full-billing
