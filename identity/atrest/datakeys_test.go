package atrest_test

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const (
	trustDomain = "shop.example"
	serverA     = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"
	serverB     = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"
)

func dataKeys(t testing.TB, path string, kek atrest.KEK) *atrest.DataKeys {
	t.Helper()
	d, err := atrest.NewDataKeys(path, trustDomain, serverA, kek)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// TestDataKeys checks that data can be decrypted after a restart, but only with the same key-encryption key
// and on the same server.
func TestDataKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "data-keys")
	kek, next := atrest.NewKEK(), atrest.NewKEK()
	d := dataKeys(t, path, kek)
	plain, about := []byte("a secret"), []byte("entry 7")
	ciphertexts := [][]byte{d.Seal(nil, plain, about), d.Seal(nil, plain, about)}
	if bytes.Equal(ciphertexts[0], ciphertexts[1]) || bytes.Contains(ciphertexts[0], plain) || len(ciphertexts[0]) != len(plain)+44 {
		t.Error("the ciphertexts are equal, contain the plain text or have the wrong length")
	}
	open := func(k atrest.KEKs) *atrest.DataKeys {
		t.Helper()
		d, err := atrest.OpenDataKeys(path, trustDomain, serverA, k)
		if err != nil {
			t.Fatal(err)
		}
		for i, b := range ciphertexts {
			if got, err := d.Open(b, about); err != nil || !bytes.Equal(got, plain) {
				t.Fatalf("ciphertext %d: got %q, %v", i, got, err)
			}
		}
		return d
	}
	d = open(keys(t, kek))
	ciphertexts = append(ciphertexts, d.Seal(nil, plain, about))

	before, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for name, try := range map[string]func() error{
		"another key":    func() error { _, err := atrest.OpenDataKeys(path, trustDomain, serverA, keys(t, next)); return err },
		"another server": func() error { _, err := atrest.OpenDataKeys(path, trustDomain, serverB, keys(t, kek)); return err },
		"another domain": func() error {
			_, err := atrest.OpenDataKeys(path, "other.example", serverA, keys(t, kek))
			return err
		},
	} {
		if err := try(); !errors.Is(err, atrest.ErrSealed) {
			t.Errorf("%s: got %v, want ErrSealed", name, err)
		}
	}
	_, err = atrest.OpenDataKeys(path, trustDomain, serverA, keys(t, next))
	wantErr(t, err, "key "+kek.ID()+" is required, but the available keys are "+next.ID())
	if after, err := os.ReadFile(path); err != nil || !bytes.Equal(before, after) {
		t.Errorf("a wrong key has changed the file: %v", err)
	}
	if _, err := atrest.NewDataKeys(path, trustDomain, serverA, kek); err == nil {
		t.Error("NewDataKeys has replaced existing data keys")
	}

	// The data key and the key-encryption key change in one step.
	if err := d.Rotate(next); err != nil || d.Newest() != 2 || d.Oldest() != 1 || d.KEKID() != next.ID() {
		t.Errorf("after a rotation the newest data key is %d, the oldest %d, encrypted with key %s; %v",
			d.Newest(), d.Oldest(), d.KEKID(), err)
	}
	ciphertexts = append(ciphertexts, d.Seal(nil, plain, about))
	if _, err := atrest.OpenDataKeys(path, trustDomain, serverA, keys(t, kek)); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("with the old key: got %v, want ErrSealed", err)
	}
	d = open(keys(t, kek, next))
	if d.KEKID() != next.ID() || d.Newest() != 2 {
		t.Errorf("encrypted with key %s, the newest data key is %d", d.KEKID(), d.Newest())
	}

	// Modified ciphertext must not decrypt.
	for i := range ciphertexts[3] {
		if _, err := d.Open(flip(ciphertexts[3], i), about); !errors.Is(err, atrest.ErrSealed) {
			t.Fatalf("a flipped bit in byte %d: got %v, want ErrSealed", i, err)
		}
		if _, err := d.Open(ciphertexts[3][:i], about); !errors.Is(err, atrest.ErrSealed) {
			t.Fatalf("truncated to %d bytes: got %v, want ErrSealed", i, err)
		}
	}
	if _, err := d.Open(ciphertexts[0], []byte("entry 8")); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("other additional data: got %v, want ErrSealed", err)
	}
	if _, err := dataKeys(t, "", kek).Open(ciphertexts[0], about); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("the data keys of another server: got %v, want ErrSealed", err)
	}
}

// TestDropDataKeys checks that dropped data keys can no longer decrypt, even after a restart. The newest key
// and the key of an open stream must be kept, and the number of keys is limited.
func TestDropDataKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "data-keys")
	kek := atrest.NewKEK()
	d := dataKeys(t, path, kek)
	first := d.Seal(nil, []byte("one"), nil)
	if n, ok := atrest.DataKeyNumber(first); !ok || n != 1 {
		t.Errorf("encrypted with data key %d, %v, want 1", n, ok)
	}
	var b bytes.Buffer
	stream, err := d.SealTo(&b, nil)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	check(err)
	check(d.Rotate(kek))
	second := d.Seal(nil, []byte("two"), nil)
	check(d.Drop(2, kek))
	if d.Oldest() != 1 {
		t.Error("the key of an open stream was dropped")
	}
	_, err = stream.Write([]byte("stream"))
	check(errors.Join(err, stream.Close()))
	if got, err := d.OpenFrom(bytes.NewReader(b.Bytes()), nil); err != nil {
		t.Error(err)
	} else if text, err := io.ReadAll(got); err != nil || string(text) != "stream" {
		t.Errorf("the stream contains %q, %v", text, err)
	}
	wantErr(t, d.Drop(2, atrest.NewKEK()), "sealed with key "+kek.ID())
	check(d.Drop(9, kek)) // keeps the newest key
	again, err := atrest.OpenDataKeys(path, trustDomain, serverA, keys(t, kek))
	check(err)
	for _, d := range []*atrest.DataKeys{d, again} {
		if _, err := d.Open(first, nil); !errors.Is(err, atrest.ErrSealed) || d.Oldest() != 2 {
			t.Errorf("a dropped key still works: %v; the oldest is %d", err, d.Oldest())
		}
		if got, err := d.Open(second, nil); err != nil || string(got) != "two" {
			t.Errorf("the newest key: got %q, %v", got, err)
		}
	}
	for range 70 {
		check(d.Rotate(kek))
	}
	if n := d.Newest() - d.Oldest() + 1; n != 64 {
		t.Errorf("there are %d data keys, want 64", n)
	}
}

// TestNonces checks that no nonce is used twice with the same key, however many goroutines encrypt.
func TestNonces(t *testing.T) {
	kek := atrest.NewKEK()
	d := dataKeys(t, "", kek)
	var mu sync.Mutex
	seen := map[string]bool{}
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for i := range 500 {
				if i == 250 {
					if err := d.Rotate(kek); err != nil {
						t.Error(err)
					}
				}
				head := string(d.Seal(nil, nil, nil)[:28])
				mu.Lock()
				if seen[head] {
					t.Error("a nonce was used twice")
				}
				seen[head] = true
				mu.Unlock()
			}
		})
	}
	wg.Wait()
}

// TestStreams checks that a stream of any length can be decrypted, but not if it was truncated, reordered or
// changed. The reader must never return changed bytes.
func TestStreams(t *testing.T) {
	const chunk, sealed = 64 << 10, 64<<10 + 16
	d := dataKeys(t, "", atrest.NewKEK())
	about := []byte("snapshot")
	rnd := rand.New(rand.NewPCG(trial.Seed(t), 2))
	for _, size := range []int{0, 1, chunk - 1, chunk, chunk + 1, 2 * chunk, 3*chunk + 17} {
		plain := make([]byte, size)
		for i := range plain {
			plain[i] = byte(rnd.Uint32())
		}
		var b bytes.Buffer
		w, err := d.SealTo(&b, about)
		if err != nil {
			t.Fatal(err)
		}
		for rest := plain; len(rest) > 0; {
			n := min(len(rest), 1+rnd.IntN(40_000))
			if m, err := w.Write(rest[:n]); m != n || err != nil {
				t.Fatal(m, err)
			}
			rest = rest[n:]
		}
		unclosed := bytes.Clone(b.Bytes())
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		if _, err := w.Write([]byte("x")); err == nil {
			t.Error("Write works after Close")
		}
		whole := b.Bytes()
		if got := d.PlainSize(int64(len(whole))); got != int64(size) {
			t.Errorf("PlainSize returned %d, want %d", got, size)
		}
		read := func(in []byte, about []byte) ([]byte, error) {
			r, err := d.OpenFrom(bytes.NewReader(in), about)
			if err != nil {
				return nil, err
			}
			return io.ReadAll(r)
		}
		if got, err := read(whole, about); err != nil || !bytes.Equal(got, plain) {
			t.Fatalf("size %d: decrypted %d bytes, %v", size, len(got), err)
		}
		refuse := func(what string, in, about []byte) {
			t.Helper()
			got, err := read(in, about)
			if !errors.Is(err, atrest.ErrSealed) || !bytes.HasPrefix(plain, got) {
				t.Errorf("size %d, %s: decrypted %d bytes, %v", size, what, len(got), err)
			}
		}
		refuse("other additional data", whole, []byte("snapshop"))
		refuse("not closed", unclosed, about)
		refuse("an additional byte", append(bytes.Clone(whole), 0), about)
		for range 40 {
			refuse("truncated", whole[:rnd.IntN(len(whole))], about)
			refuse("a flipped bit", flip(whole, rnd.IntN(len(whole))), about)
		}
		const head = 20
		if size > 2*chunk {
			swapped := bytes.Clone(whole)
			copy(swapped[head:], whole[head+sealed:head+2*sealed])
			refuse("a repeated chunk", swapped, about)
			copy(swapped[head+sealed:], whole[head:head+sealed])
			refuse("swapped chunks", swapped, about)
			refuse("without its first chunk", append(bytes.Clone(whole[:head]), whole[head+sealed:]...), about)
			refuse("without its last chunk", whole[:head+(size/chunk)*sealed], about)
		}
	}
}
