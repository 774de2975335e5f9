name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stages:
          - seeds
          - mutants determinism scenarios checkers properties logs crashes fuzz
          - nemesis faultpoints stores damage bounds servers policies growth
          - soak space
          - compiled
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: debian:12
      # The tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      - run: |
          apt-get update -q
          apt-get install -y -q ca-certificates git make procps python3-venv xz-utils
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the upgrade tests run earlier commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make release-check LOGS=/tmp/release-check STAGES="${{ matrix.stages }}"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: counts-${{ strategy.job-index }}
          path: /tmp/release-check
