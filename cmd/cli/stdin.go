package cli

import (
	"context"
	"io"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Input wraps a reader so that a blocked Read returns an error as soon as ctx is canceled.
func Input(ctx context.Context, from io.Reader) io.Reader { return &input{ctx, from} }

type input struct {
	ctx  context.Context
	from io.Reader
}

func (i *input) Read(b []byte) (int, error) {
	// Read into a private buffer rather than into b. If the context is canceled, this method returns while
	// the underlying read is still blocked, and that read could later overwrite the caller's buffer.
	got, err := wait.Until(i.ctx, func() ([]byte, error) {
		own := make([]byte, len(b))
		n, err := i.from.Read(own)
		return own[:n], err
	})
	return copy(b, got), err
}
