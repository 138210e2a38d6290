package identity

// This file provides deprecated names, so that programs written against release 8df4afc still compile. One of
// these names, DataKeys, is an alias for a type in package atrest. Go does not allow declaring methods on
// another package's type, so the deprecated methods of DataKeys are in package atrest.

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// AdminID returns spiffe://control.td/admin/NAME.
//
// Deprecated: Use [Principal.ID] with the role [Admin].
func AdminID(td, name string) string { return Principal{Admin, name}.ID(td) }

// Current holds the key pair that a process currently presents to its peers.
//
// Deprecated: Use [ActiveKeyPair].
type Current = ActiveKeyPair

// Secret holds bytes that print as [redacted].
//
// Deprecated: Let the compiler infer the type from functions such as [KeyPair.PEM].
type Secret = secret.Bytes

// NewSecret returns a copy of b as a Secret.
//
// Deprecated: To read key-encryption keys, use [atrest.KeySource] or [atrest.KEKFromBytes].
// NewSecret has no replacement for other uses.
func NewSecret(b []byte) Secret { return secret.New(b) }

// KEK is a key-encryption key.
//
// Deprecated: Use [atrest.KEK].
type KEK = atrest.KEK

// Keys is a set of key-encryption keys.
//
// Deprecated: Use [atrest.KEKs].
type Keys = atrest.KEKs

// KeySource specifies where a server reads its key-encryption keys.
//
// Deprecated: Use [atrest.KeySource].
type KeySource = atrest.KeySource

// DataKeys encrypts the data that one server writes to disk.
//
// Deprecated: Use [atrest.DataKeys].
type DataKeys = atrest.DataKeys

// ErrSealed is returned when data cannot be decrypted.
//
// Deprecated: Use [atrest.ErrSealed], which is the same error.
var ErrSealed = atrest.ErrSealed

// BoxOverhead is the number of bytes that [atrest.DataKeys.Seal] adds to a plaintext.
//
// Deprecated: Use the length of the slice that Seal returns.
const BoxOverhead = 44

// NewKEK returns a new random key-encryption key.
//
// Deprecated: Use [atrest.NewKEK].
func NewKEK() KEK { return atrest.NewKEK() }

// KEKFrom returns the key-encryption key with the given 32 bytes.
//
// Deprecated: Use [atrest.KEKFromBytes].
func KEKFrom(b []byte) (KEK, error) { return atrest.KEKFromBytes(b) }

// NewKeys returns a set of key-encryption keys.
//
// Deprecated: Use [atrest.NewKEKs].
func NewKeys(list ...KEK) (Keys, error) { return atrest.NewKEKs(list...) }

// ParseKeys parses the contents of a key file.
//
// Deprecated: Use [atrest.ParseKEKs].
func ParseKeys(text Secret) (Keys, error) { return atrest.ParseKEKs(text) }

// SaveKeys writes keys to a new key file. It never replaces an existing file.
//
// Deprecated: Use [atrest.CreateKeyFile].
func SaveKeys(path string, keys Keys) error { return atrest.CreateKeyFile(path, keys) }

// PutKey adds a key to the beginning of the key file at path.
//
// Deprecated: Use [atrest.AddToKeyFile].
func PutKey(path string, key KEK) error { return atrest.AddToKeyFile(path, key) }

// DropKey removes the key with the given ID from the key file at path.
//
// Deprecated: Use [atrest.RemoveFromKeyFile].
func DropKey(path, id string) error { return atrest.RemoveFromKeyFile(path, id) }

// KeyFile returns a KeySource that reads the key file at path.
//
// Deprecated: Use [atrest.KeyFile].
func KeyFile(path string) KeySource { return atrest.KeyFile(path) }

// ParseKeySource parses the text form of a KeySource.
//
// Deprecated: Use [atrest.ParseKeySource].
func ParseKeySource(text string) (KeySource, error) { return atrest.ParseKeySource(text) }

// SealedBy returns the ID of the key-encryption key that encrypted the given ciphertext.
//
// Deprecated: Use [atrest.SealedBy].
func SealedBy(sealed []byte) (id string, ok bool) { return atrest.SealedBy(sealed) }

// NewDataKeys creates a server's first data key and stores it in the file at path.
//
// Deprecated: Use [atrest.NewDataKeys].
func NewDataKeys(path, trustDomain, server string, kek KEK) (*DataKeys, error) {
	return atrest.NewDataKeys(path, trustDomain, server, kek)
}

// OpenDataKeys reads a file that NewDataKeys created.
//
// Deprecated: Use [atrest.OpenDataKeys].
func OpenDataKeys(path, trustDomain, server string, keys Keys) (*DataKeys, error) {
	return atrest.OpenDataKeys(path, trustDomain, server, keys)
}

// DataKeyOf returns the number of the data key that encrypted the given ciphertext.
//
// Deprecated: Use [atrest.DataKeyNumber].
func DataKeyOf(sealed []byte) (number uint32, ok bool) { return atrest.DataKeyNumber(sealed) }

// NewStreamKey returns a random key for a single call to SealStream.
//
// Deprecated: Use [atrest.NewStreamKey].
func NewStreamKey() Secret { return atrest.NewStreamKey() }

// SealStream returns a writer that encrypts data and writes it to w.
//
// Deprecated: Use [atrest.SealStream].
func SealStream(w io.Writer, key Secret, additionalData []byte) (io.WriteCloser, error) {
	return atrest.SealStream(w, key, additionalData)
}

// OpenStream returns a reader that decrypts a stream written by SealStream.
//
// Deprecated: Use [atrest.OpenStream].
func OpenStream(r io.Reader, key Secret, additionalData []byte) (io.Reader, error) {
	return atrest.OpenStream(r, key, additionalData)
}

// LetGoOf returns the position and hash of the last line that was removed from the journal.
//
// Deprecated: Use the Removed method.
func (j *Journal) LetGoOf() Head { return j.Removed() }

// Spare returns the last line that can be removed under the given size and age limits.
//
// Deprecated: Use the Removable method.
func (j *Journal) Spare(bytes int64, age time.Duration, now time.Time) uint64 {
	return j.Removable(bytes, age, now)
}

// LetGo removes the journal segments that end at or before the given line.
//
// Deprecated: Use the Remove method.
func (j *Journal) LetGo(line uint64) error { return j.Remove(line) }

// WriteFile atomically replaces the file at path with b, using mode 0600. It returns once the
// file is durable.
//
// Deprecated: To store credentials, use [KeyPair.Save] or [SaveContexts]. WriteFile has no
// replacement for other files.
func WriteFile(path string, b []byte) error { return privatefile.Write(path, b) }

// Within reports whether path is inside the directory dir after resolving symbolic links.
//
// Deprecated: Use [path/filepath.EvalSymlinks] and [path/filepath.Rel].
func Within(dir, path string) (bool, error) { return privatefile.Within(dir, path) }

// ErrLocked is returned by LockFile when another process or caller holds the lock.
//
// Deprecated: Only the deprecated LockFile returns this error.
var ErrLocked = errors.New("in use by another process")

// LockFile locks the file at path. The lock is held until the caller closes the returned Closer or the
// process exits. If the file does not exist, LockFile creates it with mode 0600.
//
// Deprecated: To lock a server's data directory, use Dir.Lock in package controlplane/datadir. LockFile has
// no replacement for other files.
func LockFile(path string) (io.Closer, error) {
	lock, err := files.OS{}.Lock(path)
	if errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("lock %s: %w", path, ErrLocked)
	}
	return lock, err
}

// Enrolment holds the instance ID and node key of an instance that is enrolling. Every attempt uses the same
// ID and key, so an attempt with an unknown outcome can be retried.
//
// Deprecated: Use Instance in package agent/nodeclient.
type Enrolment struct {
	Instance string
	Key      PrivateKey // private key for the node certificate
}

// OpenEnrolment returns the pending enrollment of a workload (NAMESPACE/NAME) from the file at
// path. If the file is missing or belongs to another workload, OpenEnrolment starts a new
// enrollment and saves it there with mode 0600. The caller removes the file after enrolling.
//
// Deprecated: Use PendingInstance in package agent/nodeclient, which reads the same file.
func OpenEnrolment(path, workload string) (Enrolment, error) {
	// The following code duplicates nodeclient.PendingInstance, because calling that function would create an
	// import cycle.
	var f struct {
		Instance string `json:"instance"`
		Workload string `json:"workload"`
		Key      string `json:"key"` // PEM
	}
	switch raw, err := os.ReadFile(path); {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return Enrolment{}, err
	case json.Unmarshal(raw, &f) != nil: // the JSON error is dropped because it may quote the key
		return Enrolment{}, fmt.Errorf("%s is damaged; remove it to enroll as a new instance", path)
	case f.Workload == workload:
		key, err := ParseKey([]byte(f.Key))
		if err != nil {
			return Enrolment{}, fmt.Errorf("%s: %w", path, err)
		}
		return Enrolment{f.Instance, key}, nil
	}
	key, err := NewKey()
	if err != nil {
		return Enrolment{}, err
	}
	pem, err := key.PEM()
	if err != nil {
		return Enrolment{}, err
	}
	f.Instance, f.Workload, f.Key = NewID(), workload, string(pem.Reveal())
	raw, err := json.Marshal(f)
	if err != nil {
		return Enrolment{}, err
	}
	return Enrolment{f.Instance, key}, privatefile.Write(path, raw)
}
