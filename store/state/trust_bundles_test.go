package state_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func putBundle(domain string, del bool) *logv1.Entry {
	b := &logv1.TrustBundle{TrustDomain: domain, X509Authorities: [][]byte{[]byte("ca")}, JwtAuthorities: []byte("{}"), Sequence: 7}
	return &logv1.Entry{Op: &logv1.Entry_PutBundle{PutBundle: &logv1.PutBundle{Bundle: b, Delete: del}}}
}

func putJWTKeys(server string) *logv1.Entry {
	k := &logv1.JWTKey{Id: "k1", PublicKey: []byte("key"), Until: timestamppb.New(epoch.Add(time.Hour))}
	return &logv1.Entry{Op: &logv1.Entry_PutJwtKeys{PutJwtKeys: &logv1.PutJWTKeys{Server: server, Keys: []*logv1.JWTKey{k}}}}
}

// TestBundles checks that trust bundles and JWT-SVID keys can be replaced and removed.
func TestBundles(t *testing.T) {
	c := sampleIdentity(t)
	if b, ok := c.s.Bundle("partner.example"); !ok || b.Sequence != 7 {
		t.Errorf("the bundle is %v", b)
	}
	if r := c.must(putBundle("partner.example", false)); !r.Changed.Empty() {
		t.Errorf("the same bundle again has changed %+v", r.Changed)
	}
	c.must(putBundle("partner.example", true))
	if n := len(slices.Collect(c.s.Bundles())); n != 0 {
		t.Errorf("%d bundles are left", n)
	}
	if r := c.apply(putJWTKeys("unknown")); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("keys of an unknown server: got %v, want ErrNotFound", r.Err)
	}
	if keys := c.s.JWTKeysOf("s9"); len(keys) != 1 || !bytes.Equal(keys[0].PublicKey, []byte("key")) {
		t.Errorf("the keys of s9 are %v", keys)
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_DeleteServer{DeleteServer: &logv1.DeleteServer{Id: "s9"}}})
	if n := len(slices.Collect(c.s.JWTKeys())); n != 0 {
		t.Errorf("%d keys of a removed server are left", n)
	}
}
