package spec

// These identifiers are exported for the tests in package spec_test.
var (
	CodeGroups = codeGroups
	NoHint     = noHint
	ParseID    = parseID
)
