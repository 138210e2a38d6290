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

	"github.com/ztmesh/ztmesh/internal/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// ErrContextsMode is returned when others than its owner can read or write a contexts file. Its
// keys cannot be trusted then.
var ErrContextsMode = errors.New("contexts file is open to others")

// Context is the credential of an administrator for one cluster, with the addresses and the
// roots of its servers. Certificate, Key and Roots are PEM.
type Context struct {
	Name        string     `yaml:"name"`
	TrustDomain string     `yaml:"trustDomain"` // of the mesh: "shop.example"
	Servers     []string   `yaml:"servers"`     // admin ports, host:port, called in this order
	Roots       string     `yaml:"roots"`
	Certificate string     `yaml:"certificate"` // leaf first
	Key         ContextKey `yaml:"key"`
}

// ContextKey is a private key in PEM. Only YAML shows it; everything else prints [redacted].
type ContextKey string

// Format hides the key for every verb.
func (ContextKey) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, secret.Redacted) }

// String hides the key.
func (ContextKey) String() string { return secret.Redacted }

// GoString hides the key.
func (ContextKey) GoString() string { return secret.Redacted }

// LogValue hides the key.
func (ContextKey) LogValue() slog.Value { return slog.StringValue(secret.Redacted) }

// MarshalText hides the key from encoders other than YAML.
func (ContextKey) MarshalText() ([]byte, error) { return []byte(secret.Redacted), nil }

// UnmarshalText reads the key.
func (k *ContextKey) UnmarshalText(b []byte) error { *k = ContextKey(b); return nil }

// MarshalYAML writes the key, for a contexts file.
func (k ContextKey) MarshalYAML() (any, error) { return string(k), nil }

// Contexts is the content of a contexts file. `ztd init` writes one with a single context, and
// ztctl keeps those of its user. It is not safe for concurrent use.
type Contexts struct {
	Current  string    `yaml:"current"` // name of the context in use; empty: none
	Contexts []Context `yaml:"contexts"`
}

// LoadContexts reads a contexts file. Unknown and duplicate keys are errors, and so is a file
// that others may read (ErrContextsMode). It returns fs.ErrNotExist if there is no file.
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
	if info.Mode().Perm()&0o077 != 0 {
		return nil, fmt.Errorf("%w: %s has mode %04o, must be 0600", ErrContextsMode, path, info.Mode().Perm())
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

// maxContextsSize limits a contexts file. It is enough for about 300 contexts.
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
		return nil, errors.New("has more than one document")
	}
	return c, c.Validate()
}

// SaveContexts replaces the file atomically, with mode 0600. It creates the folder, with mode
// 0700, if needed.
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

// Encode returns a contexts file, with its keys.
func (c *Contexts) Encode() ([]byte, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	return yaml.Marshal(c)
}

// Validate returns all problems of the contexts, joined. It does not check the certificates.
func (c *Contexts) Validate() error {
	var errs []error
	seen := map[string]bool{}
	for i, x := range c.Contexts {
		if seen[x.Name] {
			errs = append(errs, fmt.Errorf("context %q is there twice", x.Name))
		}
		seen[x.Name] = true
		if err := x.Validate(); err != nil {
			errs = append(errs, fmt.Errorf("contexts[%d]: %w", i, err))
		}
	}
	if c.Current != "" && !seen[c.Current] {
		errs = append(errs, fmt.Errorf("current is %q, but there is no such context", c.Current))
	}
	return errors.Join(errs...)
}

// Validate returns all fields that are missing or malformed, joined.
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
		errs = append(errs, errors.New("servers is empty"))
	}
	for _, s := range x.Servers {
		if host, port, err := net.SplitHostPort(s); err != nil || host == "" || port == "" {
			errs = append(errs, fmt.Errorf("server %q is not host:port", s))
		}
	}
	return errors.Join(errs...)
}

// Find returns the context with a name, or the current one if name is empty.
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

// Put adds a context, or replaces the one with the same name. The first context becomes the current
// one.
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

// Remove removes the context with a name, and reports whether there was one. If it was the
// current one, there is no current context afterwards.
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
