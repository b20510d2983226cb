# The tests that take too long for every change.
name: Long suite
on:
  schedule: [{cron: "17 2 * * 0"}]
  workflow_dispatch:
permissions: {contents: read}
jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 75 # the build, and at most 40 minutes of tests
    strategy:
      fail-fast: false
      matrix:
        # cluster-tests/long-parts.txt defines them.
        part: [
          combined-1, combined-2, combined-3, combined-4, queues, reverts,
          simulator, virtual-ip, store-faults-1, store-faults-2, store-faults-3, store-faults-4,
          store-faults-5, random-faults, interop, transfers, releases, engines,
          fuzz, features, connections-1, connections-2, vip-service,
          crowds, applications, power-cuts, soak, capacity, schedules, two-nodes-1, two-nodes-2,
          three-nodes, five-nodes-1, five-nodes-2, recordings
        ]
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the upgrade tests build the last release
      - uses: taiki-e/install-action@nextest
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # ./test.sh would skip the tests of a package that it cannot install.
      - run: cluster-tests/setup.sh long
      - run: ./test.sh --long ${{ matrix.part }}
        if: ${{ !contains(matrix.part, '-nodes-') }}
      # keepalived needs root.
      - run: sudo --preserve-env env "PATH=$PATH" ./test.sh --long ${{ matrix.part }}
        if: contains(matrix.part, '-nodes-')
      - run: sudo python3 cluster-tests/tests/site/play.py target/suite/callring full-billing
        if: matrix.part == 'capacity'
