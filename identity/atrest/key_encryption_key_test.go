package atrest_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/identity/atrest"
)

// TestPurposeAndTrustDomain checks that different pairs of purpose and trust domain stay distinct even if
// their concatenations are equal.
func TestPurposeAndTrustDomain(t *testing.T) {
	kek := atrest.NewKEK()
	sealed, err := kek.Seal("ab", "c", []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := keys(t, kek).Open("a", "bc", sealed); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("got %v, want ErrSealed", err)
	}
}

// keys returns a set of key-encryption keys.
func keys(t testing.TB, list ...atrest.KEK) atrest.KEKs {
	t.Helper()
	k, err := atrest.NewKEKs(list...)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// flip returns b with one bit changed in byte i.
func flip(b []byte, i int) []byte {
	c := bytes.Clone(b)
	c[i] ^= 1
	return c
}

// wantErr fails the test unless the error contains want.
func wantErr(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("error %v, want one that contains %q", err, want)
	}
}
