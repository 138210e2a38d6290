package identity

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// ReadToken reads a join token from the file at the given path. If the path is "-", it reads from the given
// reader instead. It stops waiting when ctx is done. Its errors never quote a token.
func ReadToken(ctx context.Context, path string, input io.Reader) (Token, error) {
	if _, err := ParseToken(path); err == nil {
		return Token{}, errors.New("token file: got a token instead of a file name; write the token to a file with mode 0600 and pass that file's path")
	}
	text, err := wait.Until(ctx, func() ([]byte, error) {
		if path == "-" {
			return textfile.ReadFrom(input)
		}
		return textfile.Read(path)
	})
	if err != nil {
		return Token{}, fmt.Errorf("token file: %w", err)
	}
	t, err := ParseToken(strings.TrimSpace(string(text)))
	if err != nil {
		return Token{}, fmt.Errorf("token file %s: %w", path, err)
	}
	return t, nil
}
