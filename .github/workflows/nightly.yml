# Every part of .ci/full on a runner of its own, with the advisories and the newest vLLM.
# The part `kubernetes` is left out: it needs cgroup v1, which the hosted runners do not have. `benchmark-tools` checks nothing.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/full --list | jq --raw-input --null-input --compact-output '[inputs] - ["kubernetes", "benchmark-tools"]')" >>"$GITHUB_OUTPUT"

  # So that a tag is not the first build for aarch64.
  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: tests/release-archive

  part:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          # .ci/compatibility builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - run: sudo --preserve-env env "PATH=$PATH:$HOME/micromamba-bin" "HOME=$HOME" .ci/full "$PART"
        env:
          PART: ${{ matrix.part }}
