package recovery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/keyfile"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// successor is a new member that is being prepared to take over a failed member's data directory. It is
// prepared in a subdirectory with these files:
//
//	data-keys.sealed     the old member's data keys, bound to the new ID
//	intermediate.sealed  the new member's intermediate
//	raft                 its Raft log; if absent, the other servers replicate the state
//	roots.pem            the cluster's roots; if absent, the roots are unchanged
//	root-key.sealed      the signing root's key; present if roots.pem is present
//	server.json          the old and new member IDs; written after the files above
//	agreed               marks the point of no return
type successor struct {
	dir          datadir.Dir // the data directory
	prepared     datadir.Dir // the subdirectory with the new member's files
	file         successorFile
	intermediate *identity.KeyPair
}

type successorFile struct {
	Lost string             `json:"lost"`
	Kept string             `json:"kept"` // where the old member's log is moved
	New  datadir.ServerFile `json:"new"`
	Root *ReplacedRoot      `json:"root,omitempty"` // set if a recovery replaces an expired root
}

func (r *successor) decisionFile() string { return r.prepared.Agreed() }

func (r *successor) decide() error { return privatefile.Write(r.decisionFile(), nil) }

// load reads the files left by an earlier reseed or recovery attempt. It reports whether that attempt created
// the "agreed" marker file. Once the marker exists, the attempt can no longer be abandoned and must be
// completed.
func (r *successor) load() (agreed bool, err error) {
	b, err := os.ReadFile(r.prepared.IdentityFile())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if err := json.Unmarshal(b, &r.file); err != nil {
		return false, fmt.Errorf("%s: %w", r.prepared.IdentityFile(), err)
	}
	if _, err := os.Stat(r.decisionFile()); !errors.Is(err, fs.ErrNotExist) {
		return err == nil, err
	}
	return false, nil
}

// prepare creates the new member's identity, signed by the given root. It overwrites any files left by an
// earlier attempt. The "kept" parameter is the name prefix of the directory to which the old member's log
// will later be moved.
func (r *successor) prepare(ctx context.Context, m *datadir.Member, root identity.RootCA, kept, epoch string) (err error) {
	r.file = successorFile{
		Lost: m.ID,
		Kept: r.dir.Path(kept + m.Now().UTC().Format("20060102T150405Z") + "-" + m.ID[:min(8, len(m.ID))]),
		New:  datadir.ServerFile{ID: identity.NewID(), TrustDomain: m.TrustDomain, Epoch: epoch},
	}
	r.intermediate, err = datadir.NewIntermediate(ctx, root, r.file.New.ID)
	if err != nil {
		return err
	}
	if err := errors.Join(os.RemoveAll(string(r.prepared)), os.MkdirAll(string(r.prepared), 0o700)); err != nil {
		return err
	}
	if err := r.inheritKeys(m); err != nil {
		return err
	}
	return datadir.WriteJSON(r.prepared.IdentityFile(), r.file)
}

// inheritKeys gives the new member the old member's data keys, and saves its intermediate. The new member can then read
// the decision records, the records of people and the traffic history in place. Re-encrypting them instead would need
// time and disk space, and would have to cope with damaged files.
func (r *successor) inheritKeys(m *datadir.Member) error {
	kek, ok := m.Keyring.Keys().Find(m.DataKeys.KEKID())
	if !ok {
		return fmt.Errorf("key-encryption key %q was not found in %s", m.DataKeys.KEKID(), m.Keyring.Source)
	}
	sealed, err := privatefile.Read(r.dir.DataKeys())
	if err != nil {
		return err
	}
	keys, err := m.Keyring.Keys().Open(keyfile.Purpose(m.ID), m.TrustDomain, sealed)
	if err != nil {
		return fmt.Errorf("%s: %w", r.dir.DataKeys(), err)
	}
	if sealed, err = kek.Seal(keyfile.Purpose(r.file.New.ID), m.TrustDomain, keys.Reveal()); err != nil {
		return err
	}
	// In this order, one of the two key files can decrypt the intermediate after any interruption.
	if err := r.intermediate.SaveSealed(r.prepared.Intermediate(), m.DataKeys); err != nil {
		return err
	}
	return privatefile.Write(r.prepared.DataKeys(), sealed)
}

// install moves the new member's files into the data directory. It returns the new location of the old
// member's log, or "" if there was no log. Every step is safe to repeat after an interrupted attempt.
func (r *successor) install() (kept string, err error) {
	owner, err := os.ReadFile(r.dir.LogOwner())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	if strings.TrimSpace(string(owner)) != r.file.New.ID {
		if err := os.Rename(r.dir.Log(), r.file.Kept); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return "", err
		}
	}
	failpoint.Hit("recovery.successor.aside")
	if _, err := os.Stat(r.file.Kept); err == nil {
		kept = r.file.Kept
	}
	for _, move := range []struct{ from, to string }{
		{r.prepared.Log(), r.dir.Log()},
		{r.prepared.DataKeys(), r.dir.DataKeys()},
		{r.prepared.Intermediate(), r.dir.Intermediate()},
		{r.prepared.SealedRoot(), r.dir.SealedRoot()},
		{r.prepared.RootsFile(), r.dir.RootsFile()},
	} {
		if _, err := os.Stat(move.from); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		// Keep the old data keys next to the old log, because the log cannot be read without those keys.
		if kept != "" && move.to == r.dir.DataKeys() {
			if err := os.Rename(move.to, filepath.Join(kept, filepath.Base(move.to))); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return kept, err
			}
		}
		if err := os.Rename(move.from, move.to); err != nil {
			return kept, err
		}
	}
	if err := os.RemoveAll(r.dir.JWTKeys()); err != nil { // they belong to the old member's ID
		return kept, err
	}
	if err := os.RemoveAll(r.dir.Acked()); err != nil { // the new log may reuse the numbers of lost revisions
		return kept, err
	}
	failpoint.Hit("recovery.successor.moved")
	// Writing this file also syncs the directory, which makes the renames durable.
	if err := datadir.WriteJSON(r.dir.IdentityFile(), r.file.New); err != nil {
		return kept, err
	}
	failpoint.Hit("recovery.successor.named")
	if err := os.Remove(r.dir.Diverged()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return kept, err
	}
	// Remove the "agreed" marker file before the rest of the directory. If a crash then leaves other files
	// behind, they are harmless, because the next attempt finds no marker and overwrites them.
	if err := os.Remove(r.decisionFile()); err != nil {
		return kept, err
	}
	return kept, os.RemoveAll(string(r.prepared))
}
