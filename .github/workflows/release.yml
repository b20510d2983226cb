# A tag vX.Y.Z becomes a release with the packages that deploy/package.sh makes, tried before.
name: Release
on:
  push: {tags: ["v*"]}
permissions: {contents: write}
jobs:
  packages:
    runs-on: ubuntu-22.04 # its C library is older than Debian 12's
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq debootstrap sip-tester espeak-ng
      # Without rtpengine, the profile-guided optimisation does not train on audio.
      - run: sudo apt-get install -y -qq --no-install-recommends rtpengine-daemon
        continue-on-error: true
      - run: rustup component add llvm-tools
      - run: deploy/package.sh
      - run: sudo deploy/try-package.sh
      - run: gh release create "$GITHUB_REF_NAME" --generate-notes target/package/callring.deb target/package/callring-*.tar.gz
        env:
          GH_TOKEN: ${{ github.token }}
