package agent_test

import (
	"context"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCredentialEdits adds a host to a credential of each type, changes how the values are sent, and undoes that.
func TestCredentialEdits(t *testing.T) {
	t.Parallel()
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent := r.Header.Get("Authorization")
		if strings.Contains(sent, "edited") || strings.HasPrefix(r.Host, "new.") && !strings.Contains(sent, "KEY2") {
			t.Errorf("%s received %q, which is not bound to it", r.Host, sent)
		}
		fmt.Fprint(w, sent)
	}))
	t.Cleanup(api.Close)
	login := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/first" {
			t.Errorf("the token endpoint %s received a request", r.URL.Path)
		}
		_, secret, _ := r.BasicAuth()
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"access_token": "%s-token", "expires_in": 3600}`, secret)
	}))
	t.Cleanup(login.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: login.Certificate().Raw})
	types := []string{"aws", "header", "oauth"}
	// documents returns a spec in which each credential has the given hosts, and a setting that contains the given word.
	documents := func(hosts, word string) string {
		service := func(name, credential string) string {
			return credmesh.Service(name, strings.ReplaceAll(hosts, "NAME", name), api.Listener.Addr(), credential)
		}
		return credmesh.Workload + service("header", `header: {name: authorization, prefix: "`+word+` "}`) +
			service("oauth", fmt.Sprintf("oauth: {tokenURL: %q, clientID: web, ca: %q}", login.URL+"/"+word, ca)) +
			service("aws", "aws: {service: "+word+", region: eu-west-1}")
	}
	const one, two = "[old.NAME.example, other.NAME.example]", "[old.NAME.example, other.NAME.example, new.NAME.example]"
	m := credmesh.New(t, "127.0.0.1", documents(one, "first"))
	set := func(key string) {
		m.Set("header", key)
		m.Set("oauth", key)
		m.Set("aws", credmesh.AWSKey(key, "secret"))
	}
	// check returns an error unless the requests to a host carry a key. If the key is empty, they must not be sent.
	check := func(host, key string) error {
		for _, name := range types {
			a := m.Call("GET", "http://"+host+"."+name+".example/")
			if key == "" && a.Reason != xds.ReasonCredentialMissing || key != "" && (a.Status != 200 || !strings.Contains(a.Body, key)) {
				return fmt.Errorf("%s.%s: got %+v, want the key %q", host, name, a, key)
			}
		}
		return nil
	}
	await := func(host, key string) {
		t.Helper()
		m.Until(fmt.Sprintf("the %s hosts get the key %q", host, key), func() bool { return check(host, key) == nil })
	}
	set("KEY1")
	m.StartAgent()
	await("old", "KEY1")

	calls := zttest.StartCalls(t.Context(), 1, 10*time.Millisecond, func(context.Context) error { return check("old", "KEY") })
	m.Apply(documents(two, "first"))
	await("new", "")
	set("KEY2")
	await("new", "KEY2")
	for _, name := range types {
		mesh.Retry(m.Mesh, "undo a value", func() (*ztv1.UndoCredentialResponse, error) {
			return m.Admin().UndoCredential(t.Context(), &ztv1.UndoCredentialRequest{Credential: "shop/" + name, IdempotencyKey: name})
		})
	}
	await("old", "KEY1")
	await("new", "")
	must(calls.Stop())(t)

	// The receipts cover the suspension and its end.
	calls = zttest.StartCalls(t.Context(), 1, time.Millisecond, func(context.Context) error {
		m.Call("GET", "http://old.aws.example/") // the server reports a signature with the edited scope
		return nil
	})
	for _, step := range [][3]string{{two, "edited", ""}, {one, "first", "KEY1"}} {
		m.Confirm(documents(step[0], step[1]))
		if err := check("old", step[2]); err != nil {
			t.Error(err)
		}
	}
	must(calls.Stop())(t)
}
