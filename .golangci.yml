# What `make check` holds the Go code to. Fix a finding, or silence it at its line with the reason.
version: "2"
run:
  build-tags: [system, components, kubernetes, seededbugs]
linters:
  default: none
  enable:
    - bodyclose   # a response body that is not closed keeps its connection
    - errcheck    # an error that nobody looks at
    - errorlint   # errors are compared by errors.Is and errors.As
    - govet
    - ineffassign
    - misspell
    - nolintlint  # a nolint names its linter and the reason
    - staticcheck
    - unparam     # a parameter or result that is always the same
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
      - text: Error return value of .*(Close|fmt\.Fprint|io\.WriteString|os\.RemoveAll) # where it matters, it is returned
        linters: [errcheck]
      - path: _test\.go|internal/zttest/|deploy/demo/
        linters: [bodyclose, errcheck, errorlint, misspell, unparam]
formatters:
  enable: [gofumpt]
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
