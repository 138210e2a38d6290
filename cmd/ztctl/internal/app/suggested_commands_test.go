package app

import "testing"

// TestCommandToRunNext checks that the suggested retry command is quoted so that a shell parses it into the
// original arguments.
func TestCommandToRunNext(t *testing.T) {
	a := &App{Args: []string{"block", "shop/web", "--reason", "it's \"INC-42\" $HOME"}}
	if got, want := a.retryCommand("k1"), `ztctl block shop/web --reason 'it'\''s "INC-42" $HOME' --idempotency-key k1`; got != want {
		t.Errorf("%s\nwant %s", got, want)
	}
	a.Args = []string{"apply", "-f", "shop", "--idempotency-key=k0"}
	if got, want := a.retryCommand("k0"), "ztctl apply -f shop --idempotency-key=k0"; got != want {
		t.Errorf("%s\nwant %s", got, want)
	}
}
