package app

import (
	"context"
	"errors"
)

// NameWarnings returns the warnings about the names on the command line that do not exist. The error is the result of the
// command, or nil. Only the first call can return warnings.
//
// The program prints the warnings when a command ends. If the command is Streaming, WithClient prints them.
func (a *App) NameWarnings(ctx context.Context, failure error) []string {
	check := a.CheckNames
	if a.CheckNames = nil; check == nil || ctx.Err() != nil || !mayBeMistyped(failure) {
		return nil
	}
	return check(ctx, failure)
}

// WarnOfNames prints the result of NameWarnings.
func (a *App) WarnOfNames(ctx context.Context, failure error) {
	for _, w := range a.NameWarnings(ctx, failure) {
		a.Note("%s", w)
	}
}

// Found records how many results the command's filters have matched. If there are any, no name causes a warning, because a
// name that is not in the spec then belongs to something that was removed.
func (a *App) Found(results int) {
	if results > 0 {
		a.CheckNames = nil
	}
}

// unservedError marks an error after which another call would fail too, possibly after another long wait.
type unservedError struct{ error }

func (e unservedError) Unwrap() error { return e.error }

// mayBeMistyped reports whether a mistyped name can explain the result of a command.
func mayBeMistyped(err error) bool {
	_, unserved := errors.AsType[unservedError](err)
	return err == nil || !unserved && (ExitCode(err) == ExitError || ExitCode(err) == ExitDenied)
}
