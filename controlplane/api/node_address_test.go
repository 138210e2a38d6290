package api

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestStatedAddresses checks that an instance may always register its connection's source address, and may
// register other addresses only if its Workload allows them. It may never register a reserved address or the
// address of another instance or a server.
func TestStatedAddresses(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	var log strings.Builder
	s.cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
	if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(workloadYAML("a", "web") +
		"---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: a, name: db}\nspec: {serves: [{name: sql, port: 5432, protocol: tcp}]}\n" +
		"---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: a, name: free}\n" +
		"spec: {serves: [{name: http, port: 8080, protocol: http}], addressCIDRs: [10.1.0.0/16, 169.254.0.0/16, 'fd00::/8', '2001:db8::/32']}\n")}); err != nil {
		t.Fatal(err)
	}
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "s", NodeAddress: "10.1.0.1:7401"}}}})
	for id, address := range map[string]string{"live": "10.1.0.9", "gone": "10.1.0.8", "me": "10.1.0.7"} {
		l.enroll(t, id, address)
	}
	l.put(t, &logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{"gone"}}}})
	for _, tt := range []struct {
		workload, from, address, dial string
		want                          string // the listen and dial addresses, or part of the error message
	}{
		{"web", "192.0.2.1", "", "", "192.0.2.1 192.0.2.1"},
		{"web", "::ffff:192.0.2.1", "192.0.2.1", "", "192.0.2.1 192.0.2.1"},
		{"web", "192.0.2.1", "172.17.0.2", "192.0.2.1", "172.17.0.2 192.0.2.1"}, // behind a NAT
		{"web", "10.1.0.9", "", "", "10.1.0.9 10.1.0.9"},                        // two workloads on one host
		{"db", "10.1.0.9", "172.17.0.2", "10.1.0.9", "172.17.0.2 10.1.0.9"},     // the ports differ
		{"web", "10.1.0.9", "172.17.0.2", "10.1.0.9", "port 8080 of 10.1.0.9 is already used by another instance"},
		{"free", "10.1.0.9", "172.17.0.2", "10.1.0.9", "port 8080 of 10.1.0.9 is already used by another instance"},
		{"web", "127.0.0.1", "127.0.0.12", "", "127.0.0.12 127.0.0.12"},
		{"web", "::1", "127.0.0.12", "", "127.0.0.12 127.0.0.12"},
		{"web", "192.0.2.1", "10.1.0.2", "", "--advertise 192.0.2.1"},
		{"web", "192.0.2.1", "10.1.0.2", "", "add 10.1.0.2/32 to addressCIDRs of Workload a/web"},
		{"web", "127.0.0.1", "10.1.0.2", "", "differs from the source address of this connection"},
		{"free", "192.0.2.1", "10.1.0.2", "", "10.1.0.2 10.1.0.2"},
		{"free", "192.0.2.1", "172.17.0.2", "10.1.0.2", "172.17.0.2 10.1.0.2"},
		{"free", "192.0.2.1", "2001:db8::2", "", "2001:db8::2 2001:db8::2"},
		{"free", "192.0.2.1", "10.1.0.7", "", "10.1.0.7 10.1.0.7"}, // the instance's current address
		{"free", "192.0.2.1", "10.1.0.8", "", "10.1.0.8 10.1.0.8"}, // held by an instance that was removed from load balancing
		{"free", "192.0.2.1", "10.1.0.9", "", "belongs to another instance"},
		{"free", "192.0.2.1", "10.1.0.1", "", "belongs to server s"},
		{"free", "192.0.2.1", "10.2.0.1", "", "differs from the source address of this connection"},
		{"free", "192.0.2.1", "169.254.169.254", "", "is reserved"},
		{"free", "192.0.2.1", "fd00:ec2::254", "", "is reserved"},
		{"free", "192.0.2.1", "127.0.0.12", "", "peers would connect to themselves instead of this instance"},
		{"free", "192.0.2.1", "0.0.0.0", "", "is not the IP address of a host"},
		{"free", "192.0.2.1", "224.0.0.1", "", "is not the IP address of a host"},
		{"free", "192.0.2.1", "10.1.0.2", "10.1.0.2:80", "is not the IP address of a host"},
		{"free", "fe80::1%eth0", "", "", "link-local address fe80::1"},
	} {
		ctx := context.WithValue(t.Context(), callKey{}, call{address: tt.from})
		i := &logv1.Instance{Id: "me", Workload: "a/" + tt.workload}
		got := ""
		log.Reset()
		if err := s.setAddresses(ctx, i, tt.address, tt.dial); err != nil {
			got = err.Error()
			if st, _ := apierr.Status(err); st.Code() != codes.PermissionDenied && st.Code() != codes.InvalidArgument {
				t.Errorf("%+v: %v", tt, st.Code())
			}
		} else {
			got = i.Address + " " + state.DialAddress(i)
		}
		if !strings.Contains(got, tt.want) {
			t.Errorf("%+v: %s", tt, got)
		}
		if another := strings.Contains(got, "another instance"); strings.Contains(got, "live") || strings.Contains(log.String(), "held_by=live held_by_workload=a/free") != another {
			t.Errorf("%+v: the log must name the other instance, and the error must not: %s; log: %s", tt, got, log.String())
		}
	}
}

// enroll enrolls an instance of a/free at an address.
func (l *fakeLog) enroll(t *testing.T, id, address string) {
	t.Helper()
	hash := make([]byte, 32)
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: id, SecretHash: hash, Workload: "a/free", Expires: timestamppb.New(epoch.Add(time.Hour)),
	}}}})
	l.put(t, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: hash, Instance: &logv1.Instance{
		Id: id, Workload: "a/free", Address: address, KeyHash: hash,
	}}}})
}

// twoNamespaces returns a server whose state has the workloads a/web, b/web and c/web, the given documents, and
// the given instances.
func twoNamespaces(t *testing.T, documents string, instances ...*logv1.Instance) (*Server, *fakeLog) {
	t.Helper()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	yaml := workloadYAML("a", "web") + workloadYAML("b", "web") + workloadYAML("c", "web") + documents
	if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(yaml)}); err != nil {
		t.Fatal(err)
	}
	for n, i := range instances {
		i.Id, i.KeyHash = string(rune('0'+n)), make([]byte, 32)
		l.put(t, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
			Id: i.Id, SecretHash: i.KeyHash, Workload: i.Workload, Expires: timestamppb.New(epoch.Add(time.Hour)),
		}}}})
		l.put(t, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: i.Id, SecretHash: i.KeyHash, Instance: i}}})
		if i.Withdrawn {
			l.put(t, &logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{i.Id}}}})
		}
	}
	return s, l
}

// TestWhoClosesAnException checks which instances make a/web deny plaintext calls from an address that its
// Exception covers, both in the proxy's configuration and in the servers' verdict.
func TestWhoClosesAnException(t *testing.T) {
	t.Parallel()
	const (
		here, there = "10.0.0.1", "10.9.0.1"
		exception   = "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: a, name: e}, " +
			`spec: {finding: plaintext, subject: "web:http", peers: [10.0.0.0/24], owner: o, reason: r, until: "2027-01-01T00:00:00Z"}}` + "\n"
	)
	block := func(namespace string) string {
		return "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Block, metadata: {namespace: " + namespace + ", name: k}, spec: {workloads: [b/web], reason: r}}\n"
	}
	at := func(workload, address, dial, proven string) *logv1.Instance {
		return &logv1.Instance{Workload: workload, Address: address, DialAddress: dial, ProvenAddress: proven}
	}
	intercepting := func(i *logv1.Instance) *logv1.Instance { i.Intercepts = true; return i }
	gone := func(i *logv1.Instance) *logv1.Instance { i.Withdrawn = true; return i }
	left := func(i *logv1.Instance) *logv1.Instance { i.FormerNetwork, i.FormerAddress = "site", here; return i }
	pod := func(unwatched bool, i *logv1.Instance) *logv1.Instance {
		i.Pod = &logv1.Pod{Unwatched: unwatched}
		return i
	}
	type all = []*logv1.Instance
	for _, tt := range []struct {
		name, block string
		instances   all
		denied      bool
	}{
		{"a blocked instance", block("b"), all{at("b/web", here, "", here)}, true},
		{"its claimed listening address", block("b"), all{at("b/web", here, there, there)}, false},
		{"its address from addressCIDRs", block("mesh"), all{at("b/web", here, "", there)}, false},
		{"its real address despite another claim", block("b"), all{at("b/web", there, "", here)}, true},
		{"its NAT", block("b"), all{at("b/web", there, here, here)}, true},
		{"a NAT that it shares with a third namespace", block("b"), all{at("b/web", there, here, here), at("c/web", there, here, here)}, true},
		{"a NAT that it shares with the callee's namespace", block("b"), all{at("b/web", there, here, here), at("a/web", there, here, here)}, false},
		{"the same with a Block of the mesh", block("mesh"), all{at("b/web", there, here, here), at("a/web", there, here, here)}, true},
		{"a blocked instance that has disconnected", block("b"), all{gone(at("b/web", here, "", here))}, true},
		{"its address after reassignment", block("b"), all{gone(at("b/web", here, "", here)), at("a/web", here, "", here)}, false},
		{"a blocked instance from before the upgrade", block("b"), all{at("b/web", here, "", "")}, true},
		{"its claimed listening address from before the upgrade", block("b"), all{at("b/web", here, there, "")}, false},
		{"its address in a network that it has left", block("b"), all{left(at("b/web", here, "", there))}, true},
		{"the same with a Block of the callee", strings.Replace(block("a"), "reason", "services: [web], reason", 1), all{left(at("b/web", there, "", there))}, true},
		{"the same after reassignment", block("b"), all{left(at("b/web", here, "", there)), at("a/web", here, "", here)}, false},
		{"the same without a Block", "", all{left(intercepting(at("b/web", here, "", there)))}, false},
		{"a blocked pod", block("b"), all{pod(false, at("b/web", here, "", ""))}, true},
		{"the claim of an unwatched pod", block("b"), all{pod(true, at("b/web", here, "", there))}, false},
		{"an intercepting instance", "", all{intercepting(at("b/web", here, "", here))}, true},
		{"an intercepting instance's claim", "", all{intercepting(at("b/web", here, "", there))}, false},
		{"an intercepting instance's NAT", "", all{intercepting(at("b/web", there, here, here))}, false},
		{"an intercepting instance that has gone", "", all{gone(intercepting(at("b/web", here, "", here)))}, false},
		{"an intercepting instance from before the upgrade", "", all{intercepting(at("b/web", here, "", ""))}, false},
		{"a claim in the callee's own namespace", "", all{intercepting(at("a/web", here, "", there))}, true},
	} {
		s, l := twoNamespaces(t, exception+tt.block, tt.instances...)
		v, err := s.cfg.Views.At(l.State())
		if err != nil {
			t.Fatal(err)
		}
		callee, source := spec.Ref{Namespace: "a", Name: "web"}, netip.MustParseAddr(here)
		refusals := v.Index.PlaintextRefusals(callee, "http", view.Instances(l.State()))
		d := v.Index.Decide(policy.Request{
			Plaintext: true, Source: source, Instances: slices.Collect(view.Instances(l.State())),
			Service: callee, Port: "http", Authority: "web.a.mesh", Method: "GET", Path: "/", Time: epoch,
		})
		if (len(refusals) > 0) != tt.denied || d.Allowed == tt.denied {
			t.Errorf("%s: refusals %v and verdict %+v, want denied = %v", tt.name, refusals, d, tt.denied)
		}
	}
}

// TestBlockedInstanceKeepsFurtherAddresses checks that an agent cannot lift a Block by retracting its addresses.
func TestBlockedInstanceKeepsFurtherAddresses(t *testing.T) {
	t.Parallel()
	const block = "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Block, metadata: {namespace: mesh, name: k}, spec: {workloads: [b/web], reason: r}}\n"
	s, _ := twoNamespaces(t, block+strings.NewReplacer("mesh, name", "c, name", "[b/web]", "[a/web], services: [c/web]").Replace(block)) // c cannot affect a
	moved := &ztv1.PlaceRequest{FurtherAddresses: &ztv1.FurtherAddresses{Addresses: []*ztv1.FurtherAddress{{Address: "fd00::9"}}}}
	for _, tt := range []struct {
		workload string
		request  *ztv1.PlaceRequest
		want     string
	}{
		{"a/web", moved, "[fd00::9]"},
		{"a/web", &ztv1.PlaceRequest{Intercepts: new(false)}, "[]"},
		{"b/web", moved, "[fd00::8 fd00::9]"},
		{"b/web", &ztv1.PlaceRequest{Intercepts: new(false)}, "[fd00::8]"},
	} {
		i := &logv1.Instance{Workload: tt.workload, Intercepts: true, FurtherAddresses: []*logv1.FurtherAddress{{Address: "fd00::8"}}}
		next, err := s.requested(t.Context(), i, tt.request)
		if got := fmt.Sprint(view.ReportedAddresses(next)); err != nil || got != tt.want {
			t.Errorf("%s requests %v: got %s and %v, want %s", tt.workload, tt.request, got, err, tt.want)
		}
	}
}

// TestOtherNamespaceHoldsAddress checks that only instances of the same namespace keep an instance from
// advertising an address, and only until they report that they have left it.
func TestOtherNamespaceHoldsAddress(t *testing.T) {
	t.Parallel()
	const nat, private = "192.0.2.1", "172.17.0.2"
	holder := &logv1.Instance{Workload: "b/web", Address: private, DialAddress: nat, ProvenAddress: nat}
	s, l := twoNamespaces(t, "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: a, name: free}, spec: {addressCIDRs: [192.0.2.0/24]}}\n", holder)
	register := func(workload, from string) error {
		i := &logv1.Instance{Id: "new", Workload: workload}
		err := s.setAddresses(context.WithValue(t.Context(), callKey{}, call{address: from}), i, private, nat)
		if err == nil && i.ProvenAddress != from {
			t.Errorf("the proven address is %q, want %s", i.ProvenAddress, from)
		}
		return err
	}
	for workload, from := range map[string]string{"a/web": nat, "a/free": "198.51.100.1"} {
		if err := register(workload, from); err != nil {
			t.Errorf("%s: %v", workload, err)
		}
	}
	if err := register("b/web", nat); err == nil {
		t.Error("two instances of a namespace may use the same port of a NAT")
	}
	stored, _ := l.State().Instance(holder.Id)
	if _, _, err := s.cfg.Claims.Hold(t.Context(), stored, &ztv1.Claimant{Source: "192.0.2.2", Session: "s", Address: "172.17.0.3"}); err != nil {
		t.Fatal(err)
	}
	if err := register("b/web", nat); err != nil {
		t.Errorf("after the other instance has left: %v", err)
	}
}

// TestProveAddresses checks that an instance from before the upgrade acquires a proven address when it connects,
// and that the proven address follows the instance without changing its other settings.
func TestProveAddresses(t *testing.T) {
	t.Parallel()
	s, l := twoNamespaces(t, "", &logv1.Instance{Workload: "b/web", Address: "10.0.0.1", Zone: "z", Weight: 7})
	for _, source := range []string{"10.0.0.1", "10.0.0.2"} {
		i, _ := l.State().Instance("0")
		_, release, err := s.cfg.Claims.Hold(t.Context(), i, &ztv1.Claimant{Source: source})
		if err == nil {
			err = s.proveAddresses(t.Context(), relayedProofs{})
		}
		if err != nil {
			t.Fatal(err)
		}
		release()
		i, _ = l.State().Instance("0")
		if got := view.ProvenAddresses(i); !slices.Equal(got, []netip.Addr{netip.MustParseAddr(source)}) || i.Zone != "z" || i.Weight != 7 || i.Address != "10.0.0.1" {
			t.Errorf("after connecting from %s: %v", source, i)
		}
	}
}
