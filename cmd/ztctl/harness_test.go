package main

import (
	"bytes"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// runZtctl runs a command in this process and fails the test unless the exit code is want.
func runZtctl(t *testing.T, want int, args ...string) (stdout string) {
	t.Helper()
	var out, errs strings.Builder
	a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
	if code := a.main(t.Context(), args, nil); code != want {
		t.Fatalf("ztctl %s: exit code %d, want %d\n%s%s", strings.Join(args, " "), code, want, &out, &errs)
	}
	return out.String()
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// sink is a buffer that a test can read while a command writes to it.
type sink struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

func (s *sink) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(b)
}

func (s *sink) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// writer adapts a function to the io.Writer interface.
type writer func(string)

func (w writer) Write(b []byte) (int, error) { w(string(b)); return len(b), nil }

// impatient calls interrupt as soon as something is written to it.
type impatient struct {
	bytes.Buffer
	interrupt func()
}

func (i *impatient) Write(b []byte) (int, error) {
	if len(b) > 0 {
		defer i.interrupt()
	}
	return i.Buffer.Write(b)
}
