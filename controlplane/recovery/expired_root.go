package recovery

import (
	"cmp"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ReplacedRoot describes how a recovery or a restore replaces an expired root with a built-in root.
type ReplacedRoot struct {
	Old      string    `json:"old"`                // ID of the expired root
	Expired  time.Time `json:"expired"`            // when the root expired
	Upstream string    `json:"upstream,omitempty"` // the kind of upstream CA that holds the expired root's key
	// New is the ID of the new root. It is empty until the root has been replaced.
	New string `json:"new,omitempty"`
	// AdminFile is the path of the new admin credential. If that path was in use, KeptAdminFile is the new
	// path of the previous file.
	AdminFile     string `json:"adminFile"`
	KeptAdminFile string `json:"keptAdminFile,omitempty"`
}

// rootExpired reports whether the signing root of a state has expired.
func rootExpired(st *state.State, now time.Time) bool {
	return !now.Before(state.RootEnd(st.RootList()[0]))
}

// planReplacement returns the plan for replacing the signing root, or nil if that root has not expired. An
// empty adminFile selects the default path.
func planReplacement(st *state.State, now time.Time, d datadir.Dir, adminFile string) (*ReplacedRoot, error) {
	if !rootExpired(st, now) {
		return nil, nil
	}
	old := st.RootList()[0]
	plan := &ReplacedRoot{
		Old: hex.EncodeToString(state.RootID(old)), Expired: state.RootEnd(old), Upstream: old.Upstream,
		AdminFile: cmp.Or(adminFile, datadir.DefaultAdminFile(string(d))),
	}
	return plan, d.CheckOutside("admin file", plan.AdminFile)
}

// rootReplacement holds the root and the admin key that take over from an expired root.
type rootReplacement struct {
	*ReplacedRoot
	root     *identity.Root
	adminKey identity.PrivateKey
	entries  []*logv1.Entry // install the root and the admin key in the state
}

// nextSigner returns the root that signs the intermediate of a recovered or restored server. If the plan is
// nil, that root is the state's signing root, and the returned replacement is nil.
func nextSigner(plan *ReplacedRoot, st *state.State, keys atrest.KEKs, s identity.Signing, by upstream.CA) (identity.RootCA, *rootReplacement, error) {
	if plan == nil {
		root, err := datadir.OpenRoot(st.RootList()[0], keys, s, by)
		return root, nil, err
	}
	r, err := newRootReplacement(plan, st, keys, s)
	if err != nil {
		return nil, nil, err
	}
	return r.root, r, nil
}

// newRootReplacement creates the root and the admin key for a plan. It never contacts an upstream CA.
//
// If a rotation had already prepared a built-in root, that root is used, because clients may trust it
// already. The expired root then stays in the list, so that instances can still return with the certificates
// that it signed. Otherwise, the root is new, and an old root stays trusted if it is still valid.
func newRootReplacement(plan *ReplacedRoot, st *state.State, keys atrest.KEKs, s identity.Signing) (*rootReplacement, error) {
	now := s.Now()
	var prepared, old *logv1.Root
	for _, r := range st.RootList()[1:] {
		switch {
		case !now.Before(state.RootEnd(r)) || r.Tainted:
		case !r.Prepared:
			old = r
		case r.Upstream == "":
			prepared, old = r, st.RootList()[0]
		}
	}
	r := &rootReplacement{ReplacedRoot: plan}
	sealed, err := r.openOrCreate(prepared, st, keys, s)
	if err != nil {
		return nil, err
	}
	roots := []*logv1.Root{{Certificate: r.root.Certificate().Raw, SealedKey: sealed, Since: timestamppb.New(now)}}
	if old != nil {
		roots = append(roots, proto.CloneOf(old))
		roots[1].Since = roots[0].Since
	}
	if r.adminKey, err = identity.NewKey(); err != nil {
		return nil, err
	}
	hash, err := identity.KeyHash(r.adminKey.Public())
	if err != nil {
		return nil, err
	}
	// Discard the admin's previous keys. Their holders may have been given a lesser role in the meantime.
	admin := &logv1.Admin{
		Name: datadir.FirstAdmin, Role: "admin", Bound: true, KeyHashes: [][]byte{hash}, Root: state.RootID(roots[0]), RenewedKeys: [][]byte{hash},
	}
	r.entries = []*logv1.Entry{
		{Op: &logv1.Entry_ChangeRoots{ChangeRoots: &logv1.ChangeRoots{Roots: roots, Replaces: st.RootsHash()}}},
		{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: admin, ReplaceKeys: true}}},
	}
	return r, nil
}

// openOrCreate sets r.root to the prepared root, or to a new root if prepared is nil. It returns the root's
// encrypted key.
func (r *rootReplacement) openOrCreate(prepared *logv1.Root, st *state.State, keys atrest.KEKs, s identity.Signing) (sealed []byte, err error) {
	if prepared != nil {
		cert, err := x509.ParseCertificate(prepared.Certificate)
		if err != nil {
			return nil, err
		}
		r.root, err = identity.OpenRoot(cert, prepared.SealedKey, keys, s)
		return prepared.SealedKey, err
	}
	kek, err := datadir.NewKeyring(keys).ClusterKey(st)
	if err != nil {
		return nil, err
	}
	if r.root, err = identity.NewRoot(st.TrustDomain(), s); err != nil {
		return nil, err
	}
	return r.root.Seal(kek)
}

// writeAdminFile writes the new admin credential and completes the description of the replacement. It moves
// an existing file aside, because that file may hold a credential for another cluster.
func (r *rootReplacement) writeAdminFile(now time.Time) error {
	kept := r.AdminFile + ".replaced-" + now.UTC().Format("20060102T150405Z")
	switch info, err := os.Lstat(r.AdminFile); {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return adminFileError(err)
	case info.IsDir():
		return adminFileError(fmt.Errorf("%s is a directory", r.AdminFile))
	default:
		if err := os.Rename(r.AdminFile, kept); err != nil {
			return adminFileError(err)
		}
		r.KeptAdminFile = kept
	}
	if err := datadir.WriteAdminFile(r.AdminFile, r.root, r.adminKey); err != nil {
		return adminFileError(err)
	}
	r.New = identity.PinOf(r.root.Certificate()).String()
	return nil
}

func adminFileError(err error) error {
	return fmt.Errorf("cannot write the new admin credential: %w; choose a different path with --admin-file", err)
}

// newEpoch returns the state that a recovered or restored cluster starts with, and the audit records of the
// changes. The replacement is nil if the cluster keeps its root. The command is recorded as the author.
func newEpoch(st *state.State, now time.Time, command string, op *logv1.Restored, replacement *rootReplacement) (*state.State, []*state.Audit, error) {
	entries := []*logv1.Entry{{Op: &logv1.Entry_Restored{Restored: op}}}
	if replacement != nil {
		entries = append(entries, replacement.entries...)
	}
	st = st.Raised(indexGap)
	var audits []*state.Audit
	for _, e := range entries {
		e.Format, e.When, e.Who, e.Method = state.Format, timestamppb.New(now), command, command
		var result state.Result
		if st, result = state.Apply(st, st.Index()+1, e); result.Err != nil {
			return nil, nil, result.Err
		}
		audits = append(audits, result.Audit)
	}
	return st, audits, nil
}
