name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories and new versions of dependencies come without a commit.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run
          - .ci/full versions
          - .ci/full python-versions
          - .ci/tool cargo-deny --workspace --locked check advisories
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks compare with the commits of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/tools
      # Ubuntu 24.04 forbids them by default. Without root, `chaos exec` and its tests need them.
      - name: Allow user namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the tools and servers of the tests
        if: matrix.command == '.ci/run'
        run: sudo apt-get update && sudo apt-get install -y dnsmasq-base less mariadb-server-core nftables pgbouncer postgresql redis-server rsync
      # With the name of the shell, a failure in a pipe fails the step.
      - run: ${{ matrix.command }} 2>&1 | tee "$RUNNER_TEMP/log"
        shell: bash
      - name: Show skipped tests, and fail for those of chaos exec
        run: |
          sed -n 's/.*\*\*\* SKIPPED: /::warning title=Skipped test::/p' "$RUNNER_TEMP/log" | sort -u
          if grep -F '*** SKIPPED: chaos exec' "$RUNNER_TEMP/log"; then exit 1; fi

  macos:
    name: the demo, the simulations and the public interface on macOS
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: cargo run --locked -p demo
      - run: cargo test --locked --test integration --test chaos
