package datadir

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/store"
)

// Dir is a server's data directory. The directory has mode 0700 and its files have mode 0600. Secrets in it
// are encrypted with the data keys, which are in turn encrypted with a key-encryption key stored elsewhere. A
// copy of the directory alone therefore reveals no secrets.
type Dir string

// Path returns the path of a file in the directory.
func (d Dir) Path(name string) string { return filepath.Join(string(d), name) }

// IdentityFile returns the path of server.json, which holds a ServerFile.
func (d Dir) IdentityFile() string { return d.Path("server.json") }

// DataKeys returns the path of the sealed data keys.
func (d Dir) DataKeys() string { return d.Path("data-keys.sealed") }

// RootsFile returns the path of the cluster's root certificates. The first certificate is the active signing
// root.
func (d Dir) RootsFile() string { return d.Path("roots.pem") }

// SealedRoot returns the path of a copy of the sealed root key. The copy is needed when the Raft log cannot
// be read.
func (d Dir) SealedRoot() string { return d.Path("root-key.sealed") }

// Intermediate returns the path of this server's encrypted intermediate key and certificate.
func (d Dir) Intermediate() string { return d.Path("intermediate.sealed") }

// JWTKeys returns the path of this server's encrypted JWT-SVID signing keys.
func (d Dir) JWTKeys() string { return d.Path("jwt-keys.sealed") }

// Journal returns the path of the issuance journal.
func (d Dir) Journal() string { return d.Path("issuance.log") }

// Refusals returns the path of the log of rejected calls.
func (d Dir) Refusals() string { return d.Path("refusals.log") }

// Decisions returns the directory of the decision records.
func (d Dir) Decisions() string { return d.Path("decisions") }

// People returns the directory of the records of people.
func (d Dir) People() string { return d.Path("people") }

// Traffic returns the directory of the traffic metrics.
func (d Dir) Traffic() string { return d.Path("traffic") }

// Sessions returns the directory of the encrypted sessions of people at gateways.
func (d Dir) Sessions() string { return d.Path("sessions") }

// Log returns the directory of the Raft log, the snapshots and the audit log.
func (d Dir) Log() string { return d.Path("raft") }

// LogOwner returns the path of the file that records which server the Raft log belongs to.
func (d Dir) LogOwner() string { return filepath.Join(d.Log(), "server-id") }

// Peers returns the path of the file that lists the other servers' cluster addresses. A reseed uses the file
// to find those servers.
func (d Dir) Peers() string { return d.Path("peers.json") }

// Unaware returns the path of the file that lists the members that have not been in contact since this
// server's address changed.
func (d Dir) Unaware() string { return d.Path("unaware.json") }

// Acked returns the path of the file that stores the newest revision that each VM's proxy is known to have.
func (d Dir) Acked() string { return d.Path("acked.json") }

// Marks returns the path of the file that holds the time since which all workload certificates name their instance.
func (d Dir) Marks() string { return d.Path("marks.json") }

// Reseed returns the directory in which a reseed prepares the new member.
func (d Dir) Reseed() string { return d.Path("reseed") }

// Recovery returns the directory in which a recovery prepares the replacement server.
func (d Dir) Recovery() string { return d.Path("recover") }

// Agreed returns the path of the marker file that commits a reseed or recovery. Once the file exists, the
// operation cannot be undone and must be completed.
func (d Dir) Agreed() string { return d.Path("agreed") }

// Diverged returns the path of the marker file that is created when this server's state differs from the
// majority's.
func (d Dir) Diverged() string { return d.Path("diverged.json") }

// Addresses returns the path of the file that stores this server's most recent listen addresses.
func (d Dir) Addresses() string { return d.Path("addresses.json") }

func beside(dir, suffix string) string {
	dir = filepath.Clean(dir)
	switch filepath.Base(dir) {
	case ".", "..": // appending a suffix to "." or ".." would not name a sibling of the directory
		if abs, err := filepath.Abs(dir); err == nil {
			dir = abs
		}
	}
	return dir + suffix
}

// CheckOutside returns an error if the path of a secret is inside the data directory. Otherwise a copy of the
// directory would include the secret that decrypts the directory's contents.
func (d Dir) CheckOutside(what, path string) error {
	in, err := privatefile.Within(string(d), path)
	if err == nil && in {
		err = fmt.Errorf("%s %s is inside the data directory; store the file elsewhere, so that a copy of the data directory does not expose it", what, path)
	}
	return err
}

// ServerFile is the content of server.json, which identifies this server. The file is written last, so its
// presence means that the directory is complete.
type ServerFile struct {
	ID          string   `json:"id"`
	TrustDomain string   `json:"trustDomain"`
	Epoch       string   `json:"epoch"`           // the cluster's epoch; never changes
	Peers       []string `json:"peers,omitempty"` // cluster addresses to try first when looking for the cluster
	// JoinToken is the ID of the join token that this server joined with. The ID is not secret.
	JoinToken string `json:"joinToken,omitempty"`
	// Opened is true once this server has created its Raft log. If Opened is true and the log is missing, the
	// log has been lost.
	Opened bool `json:"opened,omitempty"`
}

// Addresses holds a server's listen addresses (host:port).
type Addresses struct {
	Admin          string `json:"admin"`
	Node           string `json:"node"`
	Cluster        string `json:"cluster"`
	Local          string `json:"local"` // metrics, health, pprof
	Public         string `json:"public,omitempty"`
	TrafficMetrics string `json:"trafficMetrics,omitempty"`
}

// Lock reserves the directory for this process until the lock is closed or the process exits. Without the
// lock, two servers could append to the same journal and Raft log from different positions.
func (d Dir) Lock() (io.Closer, error) {
	lock, err := files.OS{}.Lock(d.Path("lock"))
	if errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("data directory %s is in use by another process", string(d))
	}
	return lock, err
}

// Create creates and locks the directory. It rejects a directory that already belongs to a server.
func (d Dir) Create() (io.Closer, error) {
	if err := privatefile.MakeDir(string(d)); err != nil {
		return nil, err
	}
	lock, err := d.Lock()
	if err != nil {
		return nil, err
	}
	if _, err = os.Stat(d.IdentityFile()); err == nil {
		err = fmt.Errorf("%s is already a server's data directory; choose another directory or remove this one", string(d))
	}
	if errors.Is(err, fs.ErrNotExist) {
		return lock, nil
	}
	return nil, errors.Join(err, lock.Close())
}

// Moved records the files that SetAside moved.
type Moved struct {
	dir   Dir
	to    string
	moved []string
}

// SetAside moves a server's files into a subdirectory, starting with server.json. Only the saved listen
// addresses stay in place. The server must not be running.
func (d Dir) SetAside(now time.Time) (Moved, error) {
	m := Moved{dir: d, to: d.Path("replaced-" + now.UTC().Format("20060102T150405Z"))}
	if _, err := os.Stat(string(d)); errors.Is(err, fs.ErrNotExist) {
		return m, nil
	}
	lock, err := d.Lock()
	if err != nil {
		return m, err
	}
	defer lock.Close()
	files := []string{
		d.IdentityFile(), d.Log(), d.DataKeys(), d.Intermediate(), d.JWTKeys(), d.RootsFile(), d.SealedRoot(), d.Peers(), d.Unaware(), d.Acked(), d.Marks(), d.Reseed(), d.Recovery(), d.Diverged(), d.Decisions(),
		d.People(), d.Traffic(), d.Sessions(),
	}
	names, err := os.ReadDir(string(d))
	if err != nil {
		return m, err
	}
	for _, n := range names { // the journals and their segments
		if strings.HasPrefix(n.Name(), filepath.Base(d.Journal())) || strings.HasPrefix(n.Name(), filepath.Base(d.Refusals())) {
			files = append(files, d.Path(n.Name()))
		}
	}
	for _, file := range files {
		if _, err := os.Lstat(file); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		name := filepath.Base(file)
		if err := errors.Join(os.MkdirAll(m.to, 0o700), os.Rename(file, filepath.Join(m.to, name))); err != nil {
			return m, err
		}
		m.moved = append(m.moved, name)
	}
	return m, nil
}

// Restore moves all files back, server.json last.
func (m Moved) Restore() error {
	for _, name := range slices.Backward(m.moved) {
		if err := os.RemoveAll(m.dir.Path(name)); err != nil {
			return err
		}
		if err := os.Rename(filepath.Join(m.to, name), m.dir.Path(name)); err != nil {
			return err
		}
	}
	if len(m.moved) == 0 {
		return nil
	}
	return os.Remove(m.to)
}

// RestoreOnError undoes SetAside if the given error is not nil, by moving the files back to their original
// location. It leaves the files aside if the data directory already contains a fully set up new server. It
// returns the given error, joined with any error from moving the files.
func (m Moved) RestoreOnError(failed error) error {
	if failed == nil {
		return nil
	}
	if _, err := os.Stat(m.dir.IdentityFile()); err == nil {
		return failed
	}
	return errors.Join(failed, m.Restore())
}

func (d Dir) loadServerFile() (ServerFile, error) {
	var s ServerFile
	b, err := os.ReadFile(d.IdentityFile())
	if errors.Is(err, fs.ErrNotExist) {
		return s, fmt.Errorf("%s is not a server's data directory. To create a cluster, run \"ztd "+
			"init\". To join a cluster, run \"ztd join\" with a server token", string(d))
	}
	if err != nil {
		return s, err
	}
	if err := json.Unmarshal(b, &s); err != nil {
		return s, fmt.Errorf("%s: %w", d.IdentityFile(), err)
	}
	return s, nil
}

// LoadAddresses returns this server's most recent listen addresses.
func (d Dir) LoadAddresses() Addresses {
	var a Addresses
	if b, err := os.ReadFile(d.Addresses()); err == nil {
		_ = json.Unmarshal(b, &a) // ignore a damaged file, because it is needed only to reuse ports after a restart
	}
	return a
}

// WriteJSON atomically replaces the file at path with the JSON encoding of v.
func WriteJSON(path string, v any) error {
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	return privatefile.Write(path, append(b, '\n'))
}

// LoadPeers returns the other servers' cluster addresses. A damaged file is treated as missing.
func (d Dir) LoadPeers() (peers []string) {
	if b, err := os.ReadFile(d.Peers()); err == nil {
		_ = json.Unmarshal(b, &peers)
	}
	return peers
}

// Divergence describes how this server's state differs from the majority's. It is stored in the file that
// Dir.Diverged names.
type Divergence struct {
	Index uint64    `json:"index"`
	Here  string    `json:"here"`  // this server's state hash after the entry at Index
	There string    `json:"there"` // the majority's state hash
	By    []string  `json:"by"`    // the servers in that majority
	When  time.Time `json:"when"`
}

func (d Divergence) err(dir Dir) error {
	return fmt.Errorf("%w: after entry %d, the state hash is %.16s… on this server but %.16s… on %s (detected at %s and recorded in %s)",
		store.ErrDiverged, d.Index, d.Here, d.There, strings.Join(d.By, ", "), d.When.UTC().Format(time.RFC3339), dir.Diverged())
}

// MarkDiverged marks the data directory so that this server never serves the stored state again. It returns
// an error that describes the divergence.
func (d Dir) MarkDiverged(what Divergence) error {
	return errors.Join(what.err(d), WriteJSON(d.Diverged(), what))
}

// CheckDiverged returns an error if the directory's state has been marked as diverged.
func (d Dir) CheckDiverged() error {
	b, err := os.ReadFile(d.Diverged())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var found Divergence
	if err := json.Unmarshal(bytes.TrimSpace(b), &found); err != nil {
		return fmt.Errorf("%w, according to %s: %w", store.ErrDiverged, d.Diverged(), err)
	}
	return found.err(d)
}

// CheckReseed returns an error if a reseed was interrupted after the point of no return.
func (d Dir) CheckReseed() error { return d.checkSuccessor("reseed", d.Reseed()) }

// CheckRecover returns an error if a recovery was interrupted after the point of no return.
func (d Dir) CheckRecover() error { return d.checkSuccessor("recover", d.Recovery()) }

func (d Dir) checkSuccessor(command, dir string) error {
	if _, err := os.Stat(Dir(dir).Agreed()); !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(fmt.Errorf("ztd %s was interrupted in %s; to finish it, run: ztd %s --data-dir %s", command, string(d), command, string(d)), err)
	}
	return nil
}
