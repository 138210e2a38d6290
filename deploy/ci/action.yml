name: ztmesh
description: Check a ztmesh spec, show which requests a change allows or denies, and apply the change.

inputs:
  steps:
    description: The steps to run, chosen from validate, lint, test, audit, plan and apply. The shorthand check runs the first four, plus plan in a pull request.
    default: check
  spec:
    description: The spec directory, relative to the repository root.
    default: mesh
  strict:
    description: Whether lint warnings fail the job.
    default: "false"
  min-coverage:
    description: The minimum percentage of grants that tests must exercise.
    default: "0"
  fail-on:
    description: The lowest severity at which an audit finding fails the job.
    default: high
  baseline:
    description: A file that lists accepted audit findings, which do not fail the job.
  upload-sarif:
    description: "Whether to upload the audit findings to code scanning. Requires `security-events: write`. A failed upload causes only a warning."
    default: "true"
  base:
    description: The commit that the plan step compares with. By default, it compares with the cluster if the job can log in, and otherwise with the pull request's base.
  comment-token:
    description: "The token used to comment on the pull request. Requires `pull-requests: write`. Set it to an empty string to disable the comment."
    default: ${{ github.token }}
  server:
    description: "A comma-separated list of the servers' admin addresses, as host:port. Requires `id-token: write`."
  pin:
    description: The pin of the cluster's root certificate, as shown by `ztctl ca status`.
  audience:
    description: The audience of the job's OIDC token. It must be listed in the `audiences` of the cluster's IdentityProvider for GitHub.
    default: ztmesh

# Inputs are passed to the scripts only as environment variables, because an expression inside `run` would be
# executed as shell code.
runs:
  using: composite
  steps:
    - id: find
      shell: bash
      run: command -v ztctl || echo build=true >>"$GITHUB_OUTPUT"

    - if: steps.find.outputs.build == 'true'
      uses: actions/setup-go@v6
      with:
        # go.mod names the oldest patch release, which lacks the later security fixes.
        go-version: "1.27"
        check-latest: true
        cache: false

    - if: steps.find.outputs.build == 'true'
      shell: bash
      run: |
        "$GITHUB_ACTION_PATH/ztmesh-ci" install "$RUNNER_TEMP/ztmesh-bin"
        echo "$RUNNER_TEMP/ztmesh-bin" >>"$GITHUB_PATH"

    - id: run
      shell: bash
      env:
        ZTMESH_STEPS: ${{ inputs.steps }}
        ZTMESH_SPEC: ${{ inputs.spec }}
        ZTMESH_REPORTS: ${{ runner.temp }}/ztmesh
        ZTMESH_STRICT: ${{ inputs.strict }}
        ZTMESH_MIN_COVERAGE: ${{ inputs.min-coverage }}
        ZTMESH_FAIL_ON: ${{ inputs.fail-on }}
        ZTMESH_BASELINE: ${{ inputs.baseline }}
        ZTMESH_BASE: ${{ inputs.base }}
        ZTMESH_COMMENT_TOKEN: ${{ inputs.comment-token }}
        ZTMESH_AUDIENCE: ${{ inputs.audience }}
        ZTCTL_SERVER: ${{ inputs.server }}
        ZTCTL_PIN: ${{ inputs.pin }}
      run: |
        read -ra steps <<<"${ZTMESH_STEPS//[$'\n',]/ }"
        "$GITHUB_ACTION_PATH/ztmesh-ci" "${steps[@]}"

    # The upload's "inconsistent fingerprint" warnings are harmless. ztmesh derives a fingerprint from the finding instead of
    # its line, so that an alert survives edits to the file.
    - id: upload
      continue-on-error: true # private repositories have code scanning only with a license
      if: ${{ !cancelled() && steps.run.outputs.sarif != '' && inputs.upload-sarif == 'true' }}
      uses: github/codeql-action/upload-sarif@v4
      with:
        sarif_file: ${{ steps.run.outputs.sarif }}
        category: ztmesh/${{ inputs.spec }}

    - if: ${{ !cancelled() && steps.upload.outcome == 'failure' }}
      shell: bash
      run: echo "::warning::The audit findings were not uploaded. Enable code scanning for this repository, or set upload-sarif to false."
