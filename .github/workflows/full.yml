# Runs every part of test/parts.txt at full length, with new seeds. See docs/development/releasing.md.
name: full

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 90 # includes the first build
    strategy:
      fail-fast: false
      matrix:
        part:
          - checks
          - unit
          - agent
          - server
          - proxy
          - cli
          - storage
          - hosts
          - software
          - packages
          - ansible
          - gameday
          - diagnosis
          - kernels
          - components
          - kubernetes
          - nodes
          - controllers
          - networks
          - race-agent
          - race-server
          - conformance
    container:
      image: golang:1.27-bookworm
      # The suites create namespaces and cgroups.
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the version depends on the tags
      - uses: ./.github/actions/setup
      - run: .ci/run full ${{ matrix.part }}
