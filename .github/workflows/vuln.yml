# Checks the Go code for known vulnerabilities. See docs/development/releasing.md.
name: vuln

on:
  schedule:
    - cron: "43 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  vuln:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: golang:1.27-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make vuln
        env:
          GOFLAGS: -buildvcs=false # Git rejects the checkout, which belongs to another user
