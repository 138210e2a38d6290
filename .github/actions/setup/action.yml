name: Set up the build container
description: Adds the prerequisites of .ci/run and make release to a Debian container that has Go.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, but the container runs as root. Tests that replace HOME also need
    # this setting, so it is system-wide.
    - shell: bash
      run: git config --system --add safe.directory '*'
    - shell: bash
      run: apt-get update -qq && apt-get install -y -qq --no-install-recommends jq mmdebstrap
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - shell: bash
      run: tools/conda.sh /opt/python "python=$(cat .python-version)" && echo /opt/python/bin >>"$GITHUB_PATH"
