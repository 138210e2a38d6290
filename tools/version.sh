#!/usr/bin/env bash
# version.sh [semver|package|image] prints the version of this build, which is $VERSION without a leading "v", or else
# the version that a program reports after "go install" of this commit. The argument "semver" rejects a version that is
# not a semantic version. The arguments "package" and "image" select the spelling for deb and rpm packages and for
# image tags. See docs/development/releasing.md.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C

number='(0|[1-9][0-9]*)'
identifier="($number|[0-9]*[A-Za-z-][0-9A-Za-z-]*)"
semver="$number\.$number\.$number(-$identifier(\.$identifier)*)?"

die() {
  echo "version.sh: $*; use a version such as VERSION=1.2.0 or VERSION=1.2.0-rc.1" >&2
  exit 1
}

# highest FILTER... prints the highest version among the tags that match a filter of git tag. Like Go, it ignores major
# versions above 1, which require another module path. A ~ makes a prerelease sort before its release.
highest() {
  git tag --list 'v[01].*' "$@" | sed -En "/^v$semver\$/{s/^v//;s/-/~/;p;}" | sort -V | tail -n 1 | tr '~' -
}

# commit_version prints the commit's tag or its Go pseudo-version. The go command cannot be asked for this version,
# because it records none in a linked Git worktree.
commit_version() {
  local version previous commit
  version=$(highest --points-at HEAD)
  if [ -z "$version" ]; then
    previous=$(highest --merged HEAD)
    commit=$(TZ=UTC git log -1 --no-show-signature --date=format-local:%Y%m%d%H%M%S --format=%cd)-$(git rev-parse HEAD | cut -c1-12)
    case $previous in
      '') version=0.1.0-git$commit ;; # see untaggedPrefix in internal/version
      *-*) version=$previous.0.$commit ;;
      *) version=${previous%.*}.$((${previous##*.} + 1))-0.$commit ;;
    esac
  fi
  [ -z "$(git status --porcelain)" ] || version+=+dirty
  echo "$version"
}

if [ -n "${VERSION:-}" ]; then
  version=$VERSION
  [[ $version != v[0-9]* ]] || version=${version#v}
elif [ -e .git ] && git rev-parse --quiet --verify HEAD >/dev/null; then
  version=$(commit_version)
else
  version=$(sed -n 's/^const Unknown = "\(.*\)"$/\1/p' internal/version/version.go)
fi
[[ $version =~ ^[0-9A-Za-z][0-9A-Za-z._+~:-]{0,127}$ ]] || die "\"$version\" is not a valid version"

case ${1:-} in
  '') echo "$version" ;;
  semver)
    [[ $version =~ ^$semver(\+[0-9A-Za-z-]+(\.[0-9A-Za-z-]+)*)?$ ]] || die "\"$version\" is not a semantic version"
    echo "$version"
    ;;
  # Package managers reserve the hyphen, and sort a ~ suffix before the release. A pseudo-version needs a second ~ to
  # sort before the release candidates, because rpm sorts digits after letters.
  package) sed -E 's/^([0-9.]+)-0\./\1~~0./; s/^([0-9.]+)-/\1~/; s/-/./g' <<<"$version" ;;
  image) echo "${version//[~+]/-}" ;;
  *)
    echo 'usage: version.sh [semver|package|image]' >&2
    exit 2
    ;;
esac
