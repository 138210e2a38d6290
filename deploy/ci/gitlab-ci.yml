# GitLab CI jobs for a ztmesh spec. Merge requests run the checks and show a plan. The default branch also applies
# the plan.
# Include this file and set ZTCTL_SERVER and ZTCTL_PIN. The manual lists the other variables:
# https://github.com/ztmesh/ztmesh/blob/main/docs/reference/changes.md#pipeline-settings
#
# Your .gitlab-ci.yml also needs the `workflow: rules` from the guide. Without them, your own jobs run in a separate
# branch pipeline, which GitLab ignores when it decides whether a merge request may be merged:
# https://github.com/ztmesh/ztmesh/blob/main/docs/guides/pipeline.md
variables:
  ZTMESH_SPEC: mesh
  ZTMESH_AUDIENCE: ztmesh
  ZTMESH_REPOSITORY: https://github.com/ztmesh/ztmesh.git
  ZTMESH_REF: main # set this to the ztmesh commit that your servers run
  ZTMESH_IMAGE: golang:1.27 # to skip building ztctl, use an image with ztctl, bash, git, curl and jq

.ztmesh:
  image: $ZTMESH_IMAGE
  before_script:
    - ztmesh=$(mktemp -d)
    - git -C "$ztmesh" init --quiet
    - git -C "$ztmesh" fetch --quiet --depth 1 -- "$ZTMESH_REPOSITORY" "$ZTMESH_REF"
    - git -C "$ztmesh" checkout --quiet FETCH_HEAD
    - export PATH="$ztmesh/deploy/ci:$PATH:$ztmesh/bin"
    - ztmesh-ci install "$ztmesh/bin"
    - command -v jq >/dev/null || { apt-get update -qq && apt-get install -y -qq jq; }

.ztmesh-login:
  extends: .ztmesh
  stage: deploy
  id_tokens:
    ZTCTL_TOKEN:
      aud: $ZTMESH_AUDIENCE
  rules: # the Mesh's login rules must accept the same pipeline sources
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH && ($CI_PIPELINE_SOURCE == "push" || $CI_PIPELINE_SOURCE == "web")

ztmesh-check:
  extends: .ztmesh
  stage: test
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  script:
    - ztmesh-ci check
  artifacts:
    when: always
    paths: [.ztmesh-reports/]
    reports:
      junit: .ztmesh-reports/junit.xml
      # With GitLab Ultimate 19.2 or later, add `sarif: .ztmesh-reports/audit.sarif` to display the audit findings.

ztmesh-plan:
  extends: .ztmesh-login
  needs: [ztmesh-check]
  script:
    - ztmesh-ci plan
  artifacts:
    paths: [.ztmesh-reports/]

ztmesh-apply:
  extends: .ztmesh-login
  needs: [ztmesh-plan]
  environment: ztmesh
  resource_group: ztmesh
  script:
    - ztmesh-ci apply
