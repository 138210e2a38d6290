package identity

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// ErrContextsMode is returned when users other than the owner can read or write a contexts file. The keys in
// such a file cannot be trusted.
var ErrContextsMode = errors.New("the contexts file is accessible to other users")

// Context holds an admin's credential for one cluster, along with the cluster's server addresses and root
// certificates. Certificate, Key and Roots are PEM-encoded.
type Context struct {
	Name        string     `yaml:"name"`
	TrustDomain string     `yaml:"trustDomain"` // the mesh's trust domain, such as "shop.example"
	Servers     []string   `yaml:"servers"`     // admin addresses (host:port), tried in order
	Roots       string     `yaml:"roots"`
	Certificate string     `yaml:"certificate"` // leaf first
	Key         ContextKey `yaml:"key"`
}

// ContextKey is a PEM-encoded private key. Only YAML encoding reveals the key; every other format prints
// [redacted].
type ContextKey string

// Format prints [redacted] for every verb.
func (ContextKey) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, secret.Redacted) }

// String returns [redacted].
func (ContextKey) String() string { return secret.Redacted }

// GoString returns [redacted].
func (ContextKey) GoString() string { return secret.Redacted }

// LogValue returns [redacted].
func (ContextKey) LogValue() slog.Value { return slog.StringValue(secret.Redacted) }

// MarshalText returns [redacted], which hides the key from all encoders except YAML.
func (ContextKey) MarshalText() ([]byte, error) { return []byte(secret.Redacted), nil }

// UnmarshalText sets the key to b.
func (k *ContextKey) UnmarshalText(b []byte) error { *k = ContextKey(b); return nil }

// MarshalYAML returns the key itself so that it can be saved in a contexts file.
func (k ContextKey) MarshalYAML() (any, error) { return string(k), nil }

// Contexts is the content of a contexts file, which stores admin credentials. `ztd init` writes such a file
// with a single context, and ztctl stores the user's contexts in the same format. Contexts is not safe for
// concurrent use.
type Contexts struct {
	Current  string    `yaml:"current"` // name of the active context, or empty
	Contexts []Context `yaml:"contexts"`
}

// LoadContexts reads a contexts file. It rejects unknown and duplicate keys. It returns ErrContextsMode if
// other users can access the file, and fs.ErrNotExist if the file is missing.
func LoadContexts(path string) (*Contexts, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	if privatefile.Shared(info) {
		return nil, fmt.Errorf("%w: %s has mode %04o but must be 0600", ErrContextsMode, path, info.Mode().Perm())
	}
	raw, err := io.ReadAll(io.LimitReader(f, maxContextsSize+1))
	if err != nil {
		return nil, err
	}
	if len(raw) > maxContextsSize {
		return nil, fmt.Errorf("%s is larger than %d bytes", path, maxContextsSize)
	}
	c, err := ParseContexts(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return c, nil
}

// maxContextsSize is the maximum size of a contexts file, which is enough for about 300 contexts.
const maxContextsSize = 1 << 20

// ParseContexts parses and validates the content of a contexts file.
func ParseContexts(raw []byte) (*Contexts, error) {
	dec := yaml.NewDecoder(bytes.NewReader(raw))
	dec.KnownFields(true)
	c := &Contexts{}
	if err := dec.Decode(c); err != nil {
		if errors.Is(err, io.EOF) {
			return c, nil
		}
		return nil, err
	}
	if err := dec.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return nil, errors.New("the file contains more than one document")
	}
	return c, c.Validate()
}

// SaveContexts atomically replaces the contexts file at path, using mode 0600. If the parent directory is
// missing, SaveContexts creates it with mode 0700.
func SaveContexts(path string, c *Contexts) error {
	raw, err := c.Encode()
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return privatefile.Write(path, raw)
}

// Encode returns the contents of a contexts file, including the private keys.
func (c *Contexts) Encode() ([]byte, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	return yaml.Marshal(c)
}

// Validate checks the contexts and returns all problems as one joined error. It does not check the
// certificates.
func (c *Contexts) Validate() error {
	var errs []error
	seen := map[string]bool{}
	for i, x := range c.Contexts {
		if seen[x.Name] {
			errs = append(errs, fmt.Errorf("context %q is defined twice", x.Name))
		}
		seen[x.Name] = true
		if err := x.Validate(); err != nil {
			errs = append(errs, fmt.Errorf("contexts[%d]: %w", i, err))
		}
	}
	if c.Current != "" && !seen[c.Current] {
		errs = append(errs, fmt.Errorf("the current context %q does not exist", c.Current))
	}
	return errors.Join(errs...)
}

// Validate returns a joined error that lists every missing or malformed field.
func (x Context) Validate() error {
	var errs []error
	for _, f := range []struct{ name, value string }{
		{"name", x.Name},
		{"trustDomain", x.TrustDomain},
		{"roots", x.Roots},
		{"certificate", x.Certificate},
		{"key", string(x.Key)},
	} {
		if f.value == "" {
			errs = append(errs, fmt.Errorf("%s is missing", f.name))
		}
	}
	if len(x.Servers) == 0 {
		errs = append(errs, errors.New("servers must list at least one address"))
	}
	for _, s := range x.Servers {
		if host, port, err := net.SplitHostPort(s); err != nil || host == "" || port == "" {
			errs = append(errs, fmt.Errorf("server address %q must have the form host:port", s))
		}
	}
	return errors.Join(errs...)
}

// Find returns the named context, or the current context if name is empty.
func (c *Contexts) Find(name string) (Context, bool) {
	if name == "" {
		name = c.Current
	}
	i := c.index(name)
	if i < 0 {
		return Context{}, false
	}
	return c.Contexts[i], true
}

// Put adds a context, or replaces the context with the same name. If no context is selected, Put also makes x
// the current context.
func (c *Contexts) Put(x Context) {
	if i := c.index(x.Name); i >= 0 {
		c.Contexts[i] = x
	} else {
		c.Contexts = append(c.Contexts, x)
	}
	if c.Current == "" {
		c.Current = x.Name
	}
}

// Remove removes the named context and reports whether it existed. Removing the current context leaves no
// context selected.
func (c *Contexts) Remove(name string) bool {
	i := c.index(name)
	if i < 0 {
		return false
	}
	c.Contexts = slices.Delete(c.Contexts, i, i+1)
	if c.Current == name {
		c.Current = ""
	}
	return true
}

func (c *Contexts) index(name string) int {
	return slices.IndexFunc(c.Contexts, func(x Context) bool { return x.Name == name })
}
