package gatewayclient

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// lockPoll is the interval at which a process checks whether another process has finished its login.
const lockPoll = 100 * time.Millisecond

// Store is the directory that holds a user's settings and logins. Only its owner can read the files:
//
//	settings.json                   the Settings
//	HOST_PORT.lock                  locked while a process logs in
//	HOST_PORT/login.json            the CLI token
//	HOST_PORT/tunnel-HASH.json      the login token for one target or site, or the tokens for an outage
type Store string

// Settings holds the options that are remembered between commands.
type Settings struct {
	Gateway string            `json:"gateway,omitempty"`
	CAFiles map[string]string `json:"caFiles,omitempty"` // by gateway
}

// Login is a CLI token with its user and expiration.
type Login = logintoken.TokenResponse

// Settings returns the saved settings, which are empty at first.
func (s Store) Settings() (v Settings, err error) {
	err = read(s.settingsFile(), &v)
	return v, err
}

// SaveSettings replaces the saved settings.
func (s Store) SaveSettings(v Settings) error { return write(s.settingsFile(), v) }

func (s Store) settingsFile() string { return filepath.Join(string(s), "settings.json") }

func (s Store) dir(gateway Address) string {
	return filepath.Join(string(s), fmt.Sprintf("%s_%d", gateway.Host, gateway.Port))
}

func (s Store) loginFile(gateway Address) string { return filepath.Join(s.dir(gateway), "login.json") }

// tunnelFile returns the file for a tunnel's token. The name depends on the login, so that a token is never used after
// another user has logged in.
func (s Store) tunnelFile(gateway Address, login Login, t Target) string {
	sum := sha256.Sum256([]byte(login.Token + " " + t.String()))
	return filepath.Join(s.dir(gateway), fmt.Sprintf("tunnel-%x.json", sum[:12]))
}

// outageFile returns the file for the tokens that are fetched with a login. Its name is that of a target that cannot exist, so
// that released versions also remove it with the login.
func (s Store) outageFile(gateway Address, login Login) string {
	return s.tunnelFile(gateway, login, Target{Host: "*"})
}

// Login returns the saved login at a gateway. Its token is empty if there is none.
func (s Store) Login(gateway Address) (l Login, err error) {
	err = read(s.loginFile(gateway), &l)
	return l, err
}

// saveLogin replaces the login, and removes the tunnel tokens of earlier logins.
func (s Store) saveLogin(gateway Address, l Login) error {
	old, _ := filepath.Glob(filepath.Join(s.dir(gateway), "tunnel-*.json")) // leftover files are never read
	for _, name := range old {
		_ = os.Remove(name)
	}
	return write(s.loginFile(gateway), l)
}

// lock waits until no other process or goroutine is logging in at a gateway. It calls waiting once if it must wait.
func (s Store) lock(ctx context.Context, gateway Address, waiting func()) (io.Closer, error) {
	if err := privatefile.MakeDir(string(s)); err != nil {
		return nil, err
	}
	for first := true; ; first = false {
		held, err := files.OS{}.Lock(s.dir(gateway) + ".lock")
		if !errors.Is(err, files.ErrLocked) {
			return held, err
		}
		if first {
			waiting()
		}
		if err := wait.Sleep(ctx, lockPoll); err != nil {
			return nil, err
		}
	}
}

// read decodes a file into v. A missing or damaged file leaves v empty, because the next write repairs it.
func read[T any](path string, v *T) error {
	text, err := privatefile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return fmt.Errorf("%w; delete the file", err)
	}
	if json.Unmarshal(text, v) != nil {
		*v = *new(T)
	}
	return nil
}

func write(path string, v any) error {
	text, err := json.Marshal(v)
	if err == nil {
		err = privatefile.MakeDir(filepath.Dir(path))
	}
	if err != nil {
		return err
	}
	return privatefile.Write(path, append(text, '\n'))
}
