package atrest

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/internal/disk/keyfile"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

const (
	saltSize = 16
	// Seal's output consists of the data key number, a salt, a counter and the AES-256-GCM ciphertext.
	headerSize = 4 + saltSize + 8
	overhead   = headerSize + tagSize
	// maxDataKeys is the maximum number of data keys that a server keeps.
	maxDataKeys = 64
	// maxDerived is the maximum number of derived keys that are cached for decryption. The cache needs a
	// limit, because the server derives a new key each time it starts, and the disk can hold data from many
	// starts.
	maxDerived = 256
)

// Labels for key derivation. They are part of the on-disk format.
const (
	useRecord = "box"
	useStream = "stream"
)

// DataKeys holds the keys that encrypt one server's data on disk. The newest key encrypts, and older keys
// only decrypt. The keys are stored in one file, which is encrypted with a key-encryption key and bound to
// this server.
//
// The keys never leave the server. Servers do not share a cluster-wide data key, because an attacker who
// obtained that key from one server could decrypt the disks of all servers.
//
// A data key is never used directly. Instead, an encryption key is derived from the data key and a random
// salt, once per process start and once per stream. Each derived key uses a counter as its nonce. A nonce is
// therefore never reused with the same key, regardless of how much data is written.
//
// All methods are safe for concurrent use.
type DataKeys struct {
	path, trustDomain, server string

	sealing atomic.Pointer[sealingKey]

	mu       sync.Mutex                 // guards the fields below; held while the file is written
	kekID    string                     // ID of the key-encryption key that encrypts the file
	keys     map[uint32]secret.Bytes    // keyed by data key number
	derived  map[derivation]cipher.AEAD // cache for Open
	unclosed map[uint32]int             // count of streams being written, by data key number
}

// derivation identifies a derived key by its data key number and salt.
type derivation [4 + saltSize]byte

// number returns the number of the data key.
func (d derivation) number() uint32 { return binary.BigEndian.Uint32(d[:]) }

func newDerivation(number uint32) derivation {
	var d derivation
	binary.BigEndian.PutUint32(d[:], number)
	rand.Read(d[4:]) // never fails since Go 1.24
	return d
}

// sealingKey is the derived key that encrypts new data, along with its nonce counter.
type sealingKey struct {
	derivation derivation
	aead       cipher.AEAD
	counter    atomic.Uint64
}

// NewDataKeys creates a server's first data key and stores it in a new file at path, encrypted with kek. If
// path is empty, the keys exist only in memory.
func NewDataKeys(path, trustDomain, server string, kek KEK) (*DataKeys, error) {
	d := &DataKeys{path: path, trustDomain: trustDomain, server: server, keys: map[uint32]secret.Bytes{1: randomKey()}}
	if err := d.save(kek, privatefile.Create); err != nil {
		return nil, err
	}
	return d, d.useNewest()
}

// OpenDataKeys reads a file created by NewDataKeys. It returns ErrSealed if none of the given key-encryption
// keys can decrypt the file.
func OpenDataKeys(path, trustDomain, server string, keys KEKs) (*DataKeys, error) {
	sealed, err := privatefile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("data keys: %w", err)
	}
	plaintext, err := keys.Open(keyfile.Purpose(server), trustDomain, sealed)
	if err != nil {
		return nil, fmt.Errorf("data keys: %s: %w", path, err)
	}
	d := &DataKeys{path: path, trustDomain: trustDomain, server: server, keys: map[uint32]secret.Bytes{}}
	d.kekID, _ = SealedBy(sealed)
	for b := plaintext.Reveal(); len(b) > 0; b = b[4+keySize:] {
		if len(b) < 4+keySize {
			return nil, fmt.Errorf("data keys: %s is truncated", path)
		}
		d.keys[binary.BigEndian.Uint32(b)] = secret.New(b[4 : 4+keySize])
	}
	return d, d.useNewest()
}

// save writes the data key file. The caller must hold mu or have exclusive access to d.
func (d *DataKeys) save(kek KEK, write func(string, []byte) error) error {
	if d.path == "" {
		d.kekID = kek.ID()
		return nil
	}
	var plaintext []byte
	for _, n := range d.numbers() {
		plaintext = append(binary.BigEndian.AppendUint32(plaintext, n), d.keys[n].Reveal()...)
	}
	sealed, err := kek.Seal(keyfile.Purpose(d.server), d.trustDomain, plaintext)
	if err != nil {
		return fmt.Errorf("data keys: %w", err)
	}
	if err := write(d.path, sealed); err != nil {
		return fmt.Errorf("data keys: %w", err)
	}
	d.kekID = kek.ID()
	return nil
}

// numbers returns the data key numbers in ascending order.
func (d *DataKeys) numbers() []uint32 { return slices.Sorted(maps.Keys(d.keys)) }

// useNewest switches Seal to the newest data key.
func (d *DataKeys) useNewest() error {
	if len(d.keys) == 0 {
		return errors.New("data keys: the file contains no keys")
	}
	newest := newDerivation(slices.Max(d.numbers()))
	aead, err := d.derive(newest, useRecord)
	if err != nil {
		return err
	}
	d.sealing.Store(&sealingKey{derivation: newest, aead: aead})
	return nil
}

// derive returns the cipher for a derived key. The caller must hold mu or have exclusive access to d.
func (d *DataKeys) derive(by derivation, use string) (cipher.AEAD, error) {
	key, ok := d.keys[by.number()]
	if !ok {
		return nil, fmt.Errorf("data key %d does not exist: %w", by.number(), ErrSealed)
	}
	return derive(key, by[4:], use)
}

func derive(key secret.Bytes, salt []byte, use string) (cipher.AEAD, error) {
	b, err := hkdf.Key(sha256.New, key.Reveal(), salt, "ztmesh data "+use, keySize)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(b)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// Seal encrypts plaintext and appends the result to dst. Open needs the same additional data.
func (d *DataKeys) Seal(dst, plaintext, additionalData []byte) []byte {
	key := d.sealing.Load()
	counter := key.counter.Add(1)
	dst = append(slices.Grow(dst, overhead+len(plaintext)), key.derivation[:]...)
	dst = binary.BigEndian.AppendUint64(dst, counter)
	return key.aead.Seal(dst, counterNonce(counter), plaintext, additionalData)
}

func counterNonce(counter uint64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), counter)
}

// Open decrypts the output of Seal. It returns ErrSealed if the data was encrypted by another server, is
// damaged, or was sealed with different additional data.
func (d *DataKeys) Open(sealed, additionalData []byte) ([]byte, error) {
	if len(sealed) < overhead {
		return nil, ErrSealed
	}
	aead, err := d.openingKey(derivation(sealed))
	if err != nil {
		return nil, err
	}
	counter := binary.BigEndian.Uint64(sealed[len(derivation{}):])
	plaintext, err := aead.Open(nil, counterNonce(counter), sealed[headerSize:], additionalData)
	if err != nil {
		return nil, ErrSealed
	}
	return plaintext, nil
}

func (d *DataKeys) openingKey(by derivation) (cipher.AEAD, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if aead, ok := d.derived[by]; ok {
		return aead, nil
	}
	aead, err := d.derive(by, useRecord)
	if err != nil {
		return nil, err
	}
	if d.derived == nil || len(d.derived) >= maxDerived {
		d.derived = make(map[derivation]cipher.AEAD)
	}
	d.derived[by] = aead
	return aead, nil
}

// SealTo returns a writer that encrypts a stream and writes it to w. The stream can be decrypted only after
// the writer is closed. Closing the writer does not close w. Always close the writer, because [DataKeys.Drop]
// does not remove a data key while an open writer uses it.
func (d *DataKeys) SealTo(w io.Writer, additionalData []byte) (io.WriteCloser, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	by := newDerivation(slices.Max(d.numbers()))
	aead, err := d.derive(by, useStream)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(by[:]); err != nil {
		return nil, err
	}
	if d.unclosed == nil {
		d.unclosed = map[uint32]int{}
	}
	d.unclosed[by.number()]++
	return &countedStream{streamWriter: newStreamWriter(w, aead, additionalData), onClose: func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.unclosed[by.number()]--
	}}, nil
}

// countedStream is a stream that calls onClose when the stream is first closed.
type countedStream struct {
	*streamWriter
	onClose func()
	closed  bool
}

func (c *countedStream) Close() error {
	if !c.closed {
		c.closed = true
		defer c.onClose()
	}
	return c.streamWriter.Close()
}

// OpenFrom returns a reader that decrypts a stream written by SealTo. The reader returns only authenticated
// bytes, and returns io.EOF only at the end of a complete stream. A damaged or truncated stream results in
// ErrSealed.
func (d *DataKeys) OpenFrom(r io.Reader, additionalData []byte) (io.Reader, error) {
	var by derivation
	if _, err := io.ReadFull(r, by[:]); err != nil {
		return nil, truncated(err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	aead, err := d.derive(by, useStream)
	if err != nil {
		return nil, err
	}
	return newStreamReader(r, aead, additionalData), nil
}

// PlainSize returns the plaintext size of a SealTo stream, given its encrypted size.
func (d *DataKeys) PlainSize(sealed int64) int64 {
	return plaintextSize(sealed - int64(len(derivation{})))
}

// KEKID returns the ID of the key-encryption key that encrypts the data key file.
func (d *DataKeys) KEKID() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.kekID
}

// Newest returns the number of the data key that encrypts new data. Numbers start at 1.
func (d *DataKeys) Newest() uint32 { return d.sealing.Load().derivation.number() }

// Oldest returns the number of the oldest retained data key.
func (d *DataKeys) Oldest() uint32 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Min(d.numbers())
}

// Rotate adds a new data key, which is used for all future encryption. It also re-encrypts the data key file
// with kek. Both changes are written atomically, so a crash leaves either the old file or the new file. If
// the server already has the maximum number of data keys (maxDataKeys), Rotate only re-encrypts the file.
func (d *DataKeys) Rotate(kek KEK) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	next := slices.Max(d.numbers()) + 1
	if len(d.keys) < maxDataKeys {
		d.keys[next] = randomKey()
	}
	if err := d.save(kek, privatefile.Write); err != nil {
		delete(d.keys, next)
		return err
	}
	return d.useNewest()
}

// Drop removes the data keys whose numbers are lower than the given number. It never removes the newest key,
// or a key that is in use by an unfinished stream. The kek parameter must be the key-encryption key that
// currently encrypts the data key file.
func (d *DataKeys) Drop(below uint32, kek KEK) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if kek.ID() != d.kekID {
		return fmt.Errorf("data keys: sealed with key %s, not %s", d.kekID, kek.ID())
	}
	old := maps.Clone(d.keys)
	maps.DeleteFunc(d.keys, func(number uint32, _ secret.Bytes) bool {
		return number < min(below, d.Newest()) && d.unclosed[number] == 0
	})
	if len(d.keys) == len(old) {
		return nil
	}
	if err := d.save(kek, privatefile.Write); err != nil {
		d.keys = old
		return err
	}
	d.derived = nil
	return nil
}

// DataKeyNumber returns the number of the data key that encrypted the given ciphertext. Only the first 4
// bytes of the ciphertext are needed.
func DataKeyNumber(sealed []byte) (number uint32, ok bool) {
	if len(sealed) < 4 {
		return 0, false
	}
	return binary.BigEndian.Uint32(sealed), true
}
