package why

// FailingWarnings lets a test compare the list with the table of warnings, whose package imports this one.
var FailingWarnings = failingWarnings
