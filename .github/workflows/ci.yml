# Runs the checks that every change must pass. See docs/development/releasing.md.
name: ci

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      - run: .ci/run
