package logins

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func TestLogoutHint(t *testing.T) {
	for _, c := range []struct {
		clientClaim, payload string
		sent                 bool
	}{
		{"", `{"aud": "edge"}`, true},
		{"", `{"aud": "api"}`, false},
		{"", `{"aud": ["edge", "api"], "azp": "edge"}`, false},
		{"tenant", `{"aud": "edge", "tenant": "api"}`, false},
		{"client_id", `{"aud": "api"}`, true},
		{"", `malformed`, false},
	} {
		token := "e30." + base64.RawURLEncoding.EncodeToString([]byte(c.payload)) + ".c2ln"
		if sent := logoutHint(&policy.Provider{Audiences: []string{"api"}, ClientClaim: c.clientClaim}, token) != ""; sent != c.sent {
			t.Errorf("a logout with the ID token %s and the audienceClaim %q sends the token: %v, want %v", c.payload, c.clientClaim, sent, c.sent)
		}
	}
}

// TestGatewayOfBeyondHistory checks that an editor cannot hide a deleted gateway by pushing it out of the history.
func TestGatewayOfBeyondHistory(t *testing.T) {
	st := state.New()
	commit := func(e *logv1.Entry) {
		t.Helper()
		e.Format, e.When = state.FormatOf(e), timestamppb.Now()
		var r state.Result
		if st, r = state.Apply(st, st.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	put := func(kind, namespace, body string) {
		t.Helper()
		text := fmt.Sprintf("{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: corp}, spec: %s}", kind, namespace, body)
		docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
		if err := problems.Err(); err != nil {
			t.Fatal(err)
		}
		commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: st.Revision(), Puts: []*logv1.Put{
			{Key: &logv1.Key{Kind: kind, Namespace: namespace, Name: "corp"}, Document: spec.Canonical(docs[0])},
		}}}})
	}
	commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "corp.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	put(spec.KindIdentityProvider, "mesh", "{issuer: 'https://id.example', audiences: [ztctl, edge], jwks: {uri: 'https://id.example/keys'}}")
	commit(&logv1.Entry{Op: &logv1.Entry_AddRefreshClient{AddRefreshClient: &logv1.RefreshClient{Id: clientID("https://id.example", "edge")}}})
	for i := range state.MaxRevisions {
		put(spec.KindWorkload, "shop", fmt.Sprintf("{serves: [{name: p%d, port: 80, protocol: tcp}]}", i))
	}
	v, err := view.NewCache().At(st)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		what, client, nonce string
		refused             bool
	}{
		{"an older server's login", "ztctl", rand.Text(), true},
		{"a refresh", "edge", "", true},
		{"another program's login", "ztctl", "n-0S6_WzA2Mj", false},
	} {
		token := policy.Token{Provider: "corp", Claims: map[string]any{"aud": c.client, "nonce": c.nonce, "iat": float64(time.Now().Unix())}}
		if gateway := GatewayOf(st, v, token); (gateway != "") != c.refused {
			t.Errorf("the token of %s is attributed to %q, want a gateway: %v", c.what, gateway, c.refused)
		}
	}
}
