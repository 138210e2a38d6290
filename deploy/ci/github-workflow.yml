# Copy this file to .github/workflows/ztmesh.yml. Replace @main with the ztmesh commit that your servers run, and set
# the repository variables ZTCTL_SERVER and ZTCTL_PIN. The Mesh's login rules name this file, the push event and the
# environment, so change both together. See https://github.com/ztmesh/ztmesh/blob/main/docs/guides/pipeline.md#let-the-pipeline-log-in.
name: ztmesh

on:
  pull_request:
  push:
    branches: [main]

permissions: {}

# Allow only one run per branch at a time, so that one run cannot make the plan of the next run stale.
concurrency:
  group: ztmesh-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-latest
    permissions:
      actions: read # required for code scanning in private repositories
      contents: read
      pull-requests: write
      security-events: write
    steps:
      - uses: actions/checkout@v6
      - uses: ztmesh/ztmesh/deploy/ci@main
        with:
          spec: mesh
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: ztmesh-check
          path: ${{ runner.temp }}/ztmesh
          overwrite: true

  plan:
    if: github.event_name == 'push'
    needs: check
    runs-on: ubuntu-latest # use a runner that can reach the ztmesh servers
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v6
      - uses: ztmesh/ztmesh/deploy/ci@main
        with:
          steps: plan
          spec: mesh
          server: ${{ vars.ZTCTL_SERVER }}
          pin: ${{ vars.ZTCTL_PIN }}
      - uses: actions/upload-artifact@v7
        with:
          name: ztmesh-plan
          path: ${{ runner.temp }}/ztmesh
          overwrite: true

  apply:
    needs: plan
    runs-on: ubuntu-latest # use a runner that can reach the ztmesh servers
    environment: ztmesh # add required reviewers to this environment to approve each plan
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          name: ztmesh-plan
          path: ${{ runner.temp }}/ztmesh
      - uses: ztmesh/ztmesh/deploy/ci@main
        with:
          steps: apply
          server: ${{ vars.ZTCTL_SERVER }}
          pin: ${{ vars.ZTCTL_PIN }}
