name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: debian:12
      # The tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      - run: |
          apt-get update -q
          apt-get install -y -q ca-certificates git libatomic1 make procps xz-utils
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the upgrade tests run earlier commits
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run
