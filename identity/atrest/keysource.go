package atrest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// Limits for a command that prints keys.
const (
	commandTimeout   = 10 * time.Second
	maxCommandOutput = 64 << 10
	maxCommandError  = 1 << 10
)

// KeySource specifies where a server reads its key-encryption keys. Its text form is one of:
//
//	file:PATH       a file with mode 0600
//	env:NAME        an environment variable
//	command:PROGRAM ARGUMENT...
//	                the output of a program, such as a key management service client;
//	                it runs without a shell, and arguments are separated by spaces
//
// Every source supplies the keys in key file format. The zero KeySource means that no source is set.
type KeySource struct{ kind, location string }

// Kinds of KeySource.
const (
	sourceFile    = "file"
	sourceEnv     = "env"
	sourceCommand = "command"
)

// ParseKeySource parses the text form of a KeySource.
func ParseKeySource(text string) (KeySource, error) {
	kind, location, ok := strings.Cut(text, ":")
	s := KeySource{kind, strings.TrimSpace(location)}
	switch {
	case !ok || s.location == "":
	case kind == sourceFile, kind == sourceEnv && !strings.ContainsAny(s.location, "= "), kind == sourceCommand:
		return s, nil
	}
	// The error does not quote the invalid key source, because the user may have passed the secret key itself
	// by mistake.
	return KeySource{}, errors.New("the key source must be file:PATH, env:NAME or command:PROGRAM ARGUMENTS")
}

// KeyFile returns the source that reads the key file at path.
func KeyFile(path string) KeySource { return KeySource{sourceFile, path} }

// String returns the text form of the source, which is not secret.
func (s KeySource) String() string {
	if s.IsZero() {
		return ""
	}
	return s.kind + ":" + s.location
}

// Kind returns "file", "env" or "command".
func (s KeySource) Kind() string { return s.kind }

// IsZero reports whether the source is unset.
func (s KeySource) IsZero() bool { return s.kind == "" }

// File returns the key file's path and reports whether the source is a file.
func (s KeySource) File() (path string, ok bool) { return s.location, s.kind == sourceFile }

// Read reads the keys from the source. If the source is a file, Read rejects it if anyone other than the
// owner can read it. Read returns fs.ErrNotExist if the file is missing.
func (s KeySource) Read(ctx context.Context) (KEKs, error) {
	text, err := s.text(ctx)
	if err != nil {
		return KEKs{}, fmt.Errorf("key-encryption key from %s: %w", s, err)
	}
	keys, err := ParseKEKs(text)
	if err != nil {
		return KEKs{}, fmt.Errorf("key-encryption key from %s: %w", s, err)
	}
	return keys, nil
}

func (s KeySource) text(ctx context.Context) (secret.Bytes, error) {
	switch s.kind {
	case sourceFile:
		b, err := privatefile.Read(s.location)
		return secret.New(b), err
	case sourceEnv:
		v, ok := os.LookupEnv(s.location)
		if !ok {
			return secret.Bytes{}, errors.New("the environment variable is not set")
		}
		return secret.New([]byte(v)), nil
	case sourceCommand:
		return commandOutput(ctx, strings.Fields(s.location))
	default:
		return secret.Bytes{}, errors.New("no key source is set")
	}
}

// commandOutput runs a program and returns its output. If the program fails, the error includes the beginning
// of its stderr, with anything that resembles a key redacted.
func commandOutput(ctx context.Context, args []string) (secret.Bytes, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	stdout, stderr := &limitedBuffer{limit: maxCommandOutput}, &limitedBuffer{limit: maxCommandError}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr = stdout, stderr
	cmd.WaitDelay = time.Second // the program's children may keep the pipes open
	err := cmd.Run()
	message := strings.TrimSpace(string(likeKey.ReplaceAll(stderr.Bytes(), []byte(secret.Redacted))))
	switch {
	case ctx.Err() != nil:
		return secret.Bytes{}, errors.New("the command timed out")
	case err != nil && message != "":
		return secret.Bytes{}, fmt.Errorf("%w: %s", err, message)
	case err != nil:
		return secret.Bytes{}, err
	case stdout.truncated:
		return secret.Bytes{}, fmt.Errorf("the command printed more than %d bytes", maxCommandOutput)
	}
	return secret.New(stdout.Bytes()), nil
}

// likeKey matches complete or partial keys that a failing program might print.
var likeKey = regexp.MustCompile(`(?i)(ztkek1:\S*|[0-9a-f]{32,}|[a-z0-9+/_-]{40,}=*)`)

// limitedBuffer keeps the first bytes that are written to it, up to limit.
type limitedBuffer struct {
	bytes.Buffer
	limit     int
	truncated bool
}

func (b *limitedBuffer) Write(p []byte) (int, error) {
	keep := min(len(p), b.limit-b.Len())
	b.truncated = b.truncated || keep < len(p)
	b.Buffer.Write(p[:keep])
	return len(p), nil
}

// ReadFrom hides the ReadFrom method of the embedded bytes.Buffer. Without it, io.Copy would call the
// embedded method instead of Write, and so bypass the buffer's size limit.
func (b *limitedBuffer) ReadFrom(r io.Reader) (int64, error) {
	return io.Copy(struct{ io.Writer }{b}, r)
}
