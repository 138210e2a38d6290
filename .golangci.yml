# The linters that `make check` runs. Fix each finding, or suppress it on its line and give a reason.
version: "2"
run:
  build-tags: [system, components, kubernetes, nodes, networks, keycloak, seededbugs, soak, fixtures]
linters:
  default: none
  enable:
    - bodyclose   # an unclosed response body leaks its connection
    - errcheck    # errors must be checked
    - errorlint   # errors must be compared with errors.Is and errors.As
    - govet
    - ineffassign
    - misspell
    - nolintlint  # a nolint directive must name its linter and give a reason
    - staticcheck
    - unparam     # reports parameters and results that always have the same value
    - unused
  settings:
    nolintlint:
      require-explanation: true
      require-specific: true
    staticcheck:
      checks: [all, -QF*, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022]
  exclusions:
    generated: strict
    rules:
      - text: Error return value of .*(Close|fmt\.Fprint|io\.WriteString|os\.RemoveAll) # the code returns these errors where they matter
        linters: [errcheck]
      - path: _test\.go|internal/zttest/|^test/|deploy/demo/
        linters: [bodyclose, errcheck, errorlint, misspell, unparam]
      - path: _test\.go|internal/zttest/|^test/|cmd/ztbench/ # these deprecated functions are shorter to call than their replacements
        text: 'SA1019: .*\.(EffectOf|Diff|IssueNode|Gates|InterceptionPorts) is deprecated'
        linters: [staticcheck]
formatters:
  enable: [gofumpt]
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
