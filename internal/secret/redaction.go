// Package secret keeps secret bytes out of logs, errors and core dumps.
package secret

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
)

// Redacted is printed in place of a secret.
const Redacted = "[redacted]"

// Hidden can be embedded in a type so that the type prints as [redacted] with every fmt verb, with slog, and
// with JSON and text encoders.
type Hidden struct{}

func (Hidden) String() string               { return Redacted }
func (Hidden) GoString() string             { return Redacted }
func (Hidden) LogValue() slog.Value         { return slog.StringValue(Redacted) }
func (Hidden) MarshalText() ([]byte, error) { return []byte(Redacted), nil }

// Format writes [redacted] for every verb.
func (Hidden) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, Redacted) }

// Bytes holds secret bytes.
//
// fmt cannot call the methods of a value in an unexported field, and prints the value by reflection instead.
// The bytes are therefore stored in a closure, which prints as an address. The closure also prevents
// comparison with ==, whose timing would reveal where two secrets differ.
type Bytes struct {
	Hidden
	get func() []byte
}

// New returns a copy of b as a secret.
func New(b []byte) Bytes {
	c := bytes.Clone(b)
	return Bytes{get: func() []byte { return bytes.Clone(c) }}
}

// Reveal returns a copy of the secret bytes. Every call site needs careful review.
func (s Bytes) Reveal() []byte {
	if s.get == nil {
		return nil
	}
	return s.get()
}

// IsZero reports whether s holds no secret.
func (s Bytes) IsZero() bool { return s.get == nil }
