# shellcheck shell=bash disable=SC2154
# This file is sourced by ztmesh-ci. It publishes the results of the steps in the job summary and in a comment on the
# pull or merge request.

# Size limits in bytes, leaving room for a truncation notice. GitHub allows 65,536 characters in a comment and 1 MiB
# in a job summary.
max_comment=64000
max_summary=1000000

on_github() { [ "${GITHUB_ACTIONS:-}" = true ]; }

warn() { if on_github; then echo "::warning::$1"; else echo "warning: $1"; fi; }

# without_runner_commands COMMAND... runs a command with GitHub workflow commands disabled, so that a spec cannot
# inject them through the output.
without_runner_commands() {
  local resume
  resume=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
  if on_github; then echo "::stop-commands::$resume"; fi
  "$@"
  if on_github; then echo "::$resume::"; fi
}

# summarize_step STEP RESULT adds a step to the summary. The step's output is indented instead of fenced, because the
# output could close a code fence.
summarize_step() {
  local open=
  if [ "$2" = failed ]; then open=' open'; fi
  printf '<details%s><summary>%s: %s</summary>\n\n' "$open" "$1" "$2"
  if [ -f "$work/$1.log" ]; then
    awk '/^pass / {next} ++n <= 25 {print "    " substr($0, 1, 300)} END {if (n > 25) print "    (see the job log for the rest)"}' "$work/$1.log"
  fi
  printf '\n</details>\n'
} >>"$work/steps.md"

# summary prints all results in Markdown. It indents lines that GitLab would otherwise run as quick actions, such as
# /merge.
summary() {
  printf '### ztmesh: commit %s\n\n' "${1:-$(git rev-parse HEAD)}"
  cat "$work/steps.md"
  if [ -f "$work/plan.log" ] && [ -f "$reports/plan.md" ]; then
    echo
    sed -e 's|^/| /|' -e '1G' "$reports/plan.md"
  fi
}

# within BYTES prints as many complete lines of the summary as fit in BYTES. The truncation notice comes first, so
# that an unterminated block cannot hide it.
within() {
  if [ $(($(wc -c <"$reports/summary.md"))) -le "$1" ]; then
    cat "$reports/summary.md"
  else
    printf '**This summary is truncated. See the job reports for the full plan.**\n\n'
    head -c "$1" "$reports/summary.md" | sed '$d'
  fi
}

# annotate marks the lines that have errors and warnings in GitHub's diff view.
annotate() {
  local log=$work/validate.log place='([^:,]+):([0-9]+):([0-9]+): (ZT[0-9]+)'
  [ -f "$log" ] || return 0
  sed -En -e 's/%/%25/g' \
    -e "s/^warning: $place/::warning file=\\1,line=\\2,col=\\3::\\4/p" -e t \
    -e "s/^$place/::error file=\\1,line=\\2,col=\\3::\\4/p" "$log"
}

# api METHOD URL [CURL_ARGUMENT...] prints the HTTP status and writes the response body to $work/answer. The token is
# not passed as an argument to curl, because other processes can read arguments.
api() {
  curl --silent --show-error --max-time 60 --output "$work/answer" --write-out '%{http_code}' --request "$1" \
    --header @<(printf 'Authorization: Bearer %s\n' "$ZTMESH_COMMENT_TOKEN") "${@:3}" "$2" || true
}

# find_comment API COMMENTS MARKER prints the ID of the comment from an earlier run, if there is one. Anyone can copy
# the marker, so the author must also match. The author is the token's user, or a bot if the token has no user (as
# with GitHub's job token).
find_comment() {
  local me=null page=0 code id=
  if [ "$(api GET "$1/user")" = 200 ]; then me=$(jq .id "$work/answer"); fi
  while [ -z "$id" ]; do
    page=$((page + 1))
    code=$(api GET "$2?per_page=100&page=$page")
    [ "$code" = 200 ] || { echo "$code" && return 1; }
    id=$(jq --arg marker "$3" --argjson me "$me" 'first(.[] | select(.body // "" | startswith($marker))
      | select(if $me then (.user // .author).id == $me else .user.type == "Bot" end) | .id | numbers)' "$work/answer") || return 1
    [ "$(jq length "$work/answer")" = 100 ] || break
  done
  echo "$id"
}

# comment posts the summary as a comment. There is one comment per spec directory, which later runs update.
# GitLab's job token cannot post comments, so ZTMESH_COMMENT_TOKEN must be an access token there. The Free tier of
# GitLab.com has no project access tokens, and needs the personal access token of a separate account.
comment() {
  local root comments one update marker found code
  if [ -z "${ZTMESH_COMMENT_TOKEN:-}" ]; then
    warn "no comment was posted, because ZTMESH_COMMENT_TOKEN is not set; see the plan in this log"
    return
  fi
  need curl
  need jq
  if on_github; then
    root=$GITHUB_API_URL update=PATCH
    comments=$root/repos/$GITHUB_REPOSITORY/issues/$request/comments
    one=$root/repos/$GITHUB_REPOSITORY/issues/comments
  else
    root=$CI_API_V4_URL update=PUT
    comments=$root/projects/$CI_MERGE_REQUEST_PROJECT_ID/merge_requests/$request/notes
    one=$comments
  fi
  marker="<!-- ztmesh $(git hash-object --stdin <<<"$spec") -->"
  { echo "$marker" && within "$max_comment"; } | jq -Rs '{body: .}' >"$work/comment.json"
  local body=(--header 'Content-Type: application/json' --data-binary "@$work/comment.json")
  if ! found=$(find_comment "$root" "$comments" "$marker"); then
    code=$found
  elif [ -n "$found" ]; then
    code=$(api "$update" "$one/$found" "${body[@]}")
  else
    code=$(api POST "$comments" "${body[@]}")
  fi
  case $code in
    200 | 201) echo "posted the results as a comment on pull or merge request $request" ;;
    403) warn "no comment was posted, because the job lacks permission, which is normal for requests from forks; see the plan in this log" ;;
    *) die "cannot write the comment: HTTP status $code" "check the token and rerun the job; until then, the existing comment may be out of date" ;;
  esac
}

# publish shows the summary everywhere that the CI system supports.
publish() {
  summary "${CI_MERGE_REQUEST_SOURCE_BRANCH_SHA:-$(event .pull_request.head.sha)}" >"$reports/summary.md"
  if on_github; then
    annotate
    within "$max_summary" >>"$GITHUB_STEP_SUMMARY"
    if [ -f "$work/audit.log" ] && [ -f "$reports/audit.sarif" ]; then echo "sarif=$reports/audit.sarif" >>"$GITHUB_OUTPUT"; fi
  fi
  if [ -n "$request" ] && grep -q '<summary>plan: ' "$work/steps.md"; then comment; fi
}
