#!/usr/bin/env bash
# conda.sh DIR PACKAGE... creates an environment in DIR with packages from conda-forge. MICROMAMBA selects the
# micromamba program, which otherwise comes from the PATH.
set -euo pipefail

dir=${1:?usage: conda.sh DIR PACKAGE...}
shift
micromamba=$(command -v "${MICROMAMBA:-micromamba}") || {
  echo "conda.sh: installing $* requires micromamba; see https://mamba.readthedocs.io" >&2
  exit 1
}

# When its cached channel index expires, micromamba rewrites the file in place, and any other micromamba process that
# is reading the file fails with "mapping pread". All checkouts of a user share that cache, so they also share this lock.
if command -v flock >/dev/null; then
  locks=${XDG_CACHE_HOME:-$HOME/.cache}/ztmesh
  mkdir -p "$locks"
  exec 9>"$locks/conda.lock"
  flock 9
fi

"$micromamba" create --yes --quiet --prefix "$dir" --override-channels --channel conda-forge "$@" >/dev/null ||
  { echo "conda.sh: micromamba could not install $*" >&2; exit 1; }
