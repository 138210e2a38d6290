package shell_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
)

// TestShellReadsBack checks with a real shell that words and input arrive unchanged.
func TestShellReadsBack(t *testing.T) {
	words := []string{"plain", "", "two words", "it's", `"$HOME"`, "$(echo x)", "`echo x`", "a;b|c&d", "*", "~", `\`, "line\nEOF\nEOF_"}
	text := strings.Join(words, "\n") + "\n"
	for _, command := range []string{shell.Join(append([]string{"printf", `%s\n`}, words...)...), shell.WithInput("cat", text)} {
		got, err := exec.CommandContext(t.Context(), "sh", "-c", command).Output()
		if err != nil || string(got) != text {
			t.Errorf("%s\nprinted %q, %v; want %q", command, got, err, text)
		}
	}
}
