# Runs the steps of `.ci/full`, each on a machine of its own. A new step needs no change here.
name: Long checks

on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

defaults:
  run:
    # With the name of the shell, a failure in a pipe fails the step.
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Other steps have the seeds of `deep`.
      - id: list
        run: |
          steps=$(.ci/full --list | cut -d ' ' -f 1 | grep -vx deep | jq --raw-input --null-input --compact-output '[inputs]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  check:
    name: ${{ matrix.step }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      # Leaves runners for pull requests.
      max-parallel: 10
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks build the commits of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/tools
      - name: Prepare the machine
        run: |
          # Ubuntu 24.04 forbids user namespaces by default.
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          # Root reads and clones the checkout, and some tests run its programs as other users.
          sudo git config --system --add safe.directory '*'
          chmod o+rx "$HOME"
          # The step `containers` installs Debian into a folder, and verifies it with these keys.
          sudo apt-get update
          sudo apt-get install -y debian-archive-keyring nftables
      # As root, for network namespaces, mounts and packages.
      - name: Run .ci/full ${{ matrix.step }}
        env:
          STEP: ${{ matrix.step }}
        run: sudo env PATH="$PATH" CARGO_HOME="$HOME/.cargo" RUSTUP_HOME="$HOME/.rustup" OPENRAFT_CHECKS=true .ci/full "$STEP"
