package standby_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/standby"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// world is a state with the instance "db" of shop/db, whose documents are written as "KIND NAME SPEC".
type world struct {
	t        *testing.T
	st       *state.State
	now      time.Time
	reviewer standby.Reviewer
}

const (
	webReads    = "Grant reads {from: {workloads: [web, jobs]}, to: {services: [db], ports: [http], paths: [/rows/**]}}"
	peopleLogIn = "Grant people {from: {gateways: [shop/public], users: {provider: corp, subjects: [anna, bob]}}, to: {services: [db], ports: [ssh]}}"
	webPays     = "Grant pays {from: {workloads: [web]}, to: {services: [bank]}}"
)

func newWorld(t *testing.T) *world {
	w := &world{t: t, st: state.New(), now: time.Date(2027, 1, 2, 3, 0, 0, 0, time.UTC), reviewer: standby.Reviewer{Views: view.NewCache()}}
	w.apply(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, Admin: &logv1.Admin{Name: "a", Role: "admin"},
	}}})
	w.change("Workload web {}", "Workload jobs {}", "Workload stranger {}", "Workload batch {}",
		"Workload db {serves: [{name: http, port: 8080, protocol: http}, {name: ssh, port: 22, protocol: tcp}]}",
		"IdentityProvider corp {issuer: 'https://id.example', audiences: [mesh], jwks: {uri: 'https://id.example/keys'}}",
		"EdgeGateway public {listeners: [{host: in.example, certificate: c}], egress: {namespaces: [shop]}}",
		"Service bank {external: {hosts: [bank.example], port: 443, protocol: http, via: shop/public}}",
		"Grant everybody {from: {namespaces: [shop]}, to: {services: [db], ports: [http], paths: [/version]}}",
		webReads, peopleLogIn, webPays)
	w.enroll(&logv1.Instance{Id: "db", Workload: "shop/db", Address: "10.0.0.1"})
	return w
}

func (w *world) apply(e *logv1.Entry) {
	w.t.Helper()
	w.now = w.now.Add(time.Second)
	e.Format, e.When = state.Format, timestamppb.New(w.now)
	next, result := state.Apply(w.st, w.st.Index()+1, e)
	if result.Err != nil {
		w.t.Fatal(result.Err)
	}
	w.st = next
}

// change applies one revision. It deletes the documents that have no spec.
func (w *world) change(documents ...string) {
	w.t.Helper()
	op := &logv1.Apply{ValidatedAt: w.st.Revision()}
	for _, d := range documents {
		parts := strings.SplitN(d, " ", 3)
		key := &logv1.Key{Kind: parts[0], Namespace: "shop", Name: parts[1]}
		if key.Kind == spec.KindIdentityProvider || key.Kind == spec.KindMesh {
			key.Namespace = spec.MeshNamespace
		}
		if len(parts) == 2 {
			op.Deletes = append(op.Deletes, key)
			continue
		}
		docs, problems := spec.Parse([]spec.File{{Name: "f", Content: fmt.Appendf(nil,
			"{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", key.Kind, key.Namespace, key.Name, parts[2])}})
		if len(problems) > 0 {
			w.t.Fatal(problems)
		}
		op.Puts = append(op.Puts, &logv1.Put{Key: key, Document: spec.Canonical(docs[0])})
	}
	w.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: op}})
}

func (w *world) enroll(i *logv1.Instance) {
	w.t.Helper()
	hash := fmt.Appendf(nil, "%32s", i.Id)
	i.KeyHash = hash
	w.apply(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: i.Id, SecretHash: hash, Workload: i.Workload, Expires: timestamppb.New(w.now.Add(time.Hour)),
	}}}})
	w.apply(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: i.Id, SecretHash: hash, Instance: i}}})
}

func (w *world) index() *policy.Index {
	w.t.Helper()
	v, err := w.reviewer.Views.At(w.st)
	if err != nil {
		w.t.Fatal(err)
	}
	return v.Index
}

// withdraw withdraws an instance that has the current revision, and reports whether it is on standby.
func (w *world) withdraw(id string) bool {
	w.t.Helper()
	i, _ := w.st.Instance(id)
	op := &logv1.Endpoints{Withdraw: []string{id}}
	if record := standby.Begin(w.index(), i, w.now, w.st.Revision()); record != nil {
		op.Standby = append(op.Standby, record)
	}
	w.apply(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: op}})
	i, _ = w.st.Instance(id)
	return state.OnStandby(i)
}

// expect applies a review, and checks why an instance's standby has ended.
func (w *world) expect(id, ended string) {
	w.t.Helper()
	changes, err := w.reviewer.Review(w.st, w.now, w.t.Context().Err)
	if err != nil {
		w.t.Fatal(err)
	}
	w.apply(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Standby: changes}}})
	if i, _ := w.st.Instance(id); i.Standby == nil || i.Standby.Ended != ended {
		w.t.Errorf("instance %s has the record %v, want the end %q", id, i.Standby, ended)
	}
}

func TestMissedChanges(t *testing.T) {
	edit := strings.Replace
	for name, c := range map[string]struct {
		documents []string
		outdated  string // the instances that must leave
	}{
		"a new Workload":         {documents: []string{"Workload new {}"}},
		"a wider path":           {documents: []string{edit(webReads, "/rows/**", "/**", 1)}},
		"another caller":         {documents: []string{edit(webReads, "jobs", "jobs, batch", 1)}},
		"another person":         {documents: []string{edit(peopleLogIn, "bob", "bob, carol", 1)}},
		"a renamed Grant":        {documents: []string{"Grant reads", edit(webReads, "reads", "rows", 1)}},
		"a Block elsewhere":      {documents: []string{"Block b {workloads: [batch], services: [web], reason: test}"}},
		"a narrower path":        {[]string{edit(webReads, "/rows/**", "/rows/7", 1)}, "db"},
		"fewer callers":          {[]string{edit(webReads, ", jobs", "", 1)}, "db"},
		"fewer people":           {[]string{edit(peopleLogIn, ", bob", "", 1)}, "db"},
		"an end for a Grant":     {[]string{edit(webReads, "to:", "until: '2027-01-02T04:00:00Z', to:", 1)}, "db"},
		"a removed Grant":        {[]string{"Grant people"}, "db"},
		"a removed Workload":     {[]string{"Workload stranger"}, "db"},
		"a blocked caller":       {[]string{"Block b {workloads: [jobs], reason: test}"}, "db"},
		"a blocked person":       {[]string{"Block b {users: {provider: corp, subjects: [bob]}, services: [db], reason: test}"}, "db"},
		"other provider keys":    {[]string{"IdentityProvider corp {issuer: 'https://id.example', audiences: [mesh], jwks: {uri: 'https://id.example/new'}}"}, "db"},
		"a narrower outside use": {[]string{edit(webPays, "[bank]", "[bank], methods: [GET]", 1)}, "gateway"},
		"a caller of both":       {[]string{"Block b {workloads: [web], reason: test}"}, "db gateway"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.enroll(&logv1.Instance{Id: "gateway", Workload: "shop/public", Address: "10.0.0.2"})
			w.withdraw("db")
			w.withdraw("gateway")
			w.change(c.documents...)
			for _, id := range []string{"db", "gateway"} {
				w.expect(id, map[bool]string{true: "outdated"}[strings.Contains(c.outdated, id)])
			}
		})
	}
}

// TestReturn checks that an instance returns when the change that it has missed is undone or expires, but not after its certificate.
func TestReturn(t *testing.T) {
	w := newWorld(t)
	w.withdraw("db")
	w.change("Grant reads")
	w.expect("db", "outdated")
	w.change(webReads)
	w.expect("db", "")
	w.change("Block b {workloads: [jobs], reason: test, until: '2027-01-02T04:00:00Z'}")
	w.expect("db", "outdated")
	w.now = w.now.Add(time.Hour)
	w.expect("db", "")
	w.now = w.now.Add(time.Hour)
	w.expect("db", "expired")
}

// TestShortHistory checks that a leader which cannot reconstruct an instance's revision ends its standby.
func TestShortHistory(t *testing.T) {
	w := newWorld(t)
	w.withdraw("db")
	w.expect("db", "")
	for n := range state.MaxRevisions {
		w.change(fmt.Sprintf("Workload w%d {}", n))
	}
	w.expect("db", "")
	w.reviewer = standby.Reviewer{Views: view.NewCache()}
	w.expect("db", "outdated")
}

func TestReplaced(t *testing.T) {
	for name, c := range map[string]struct {
		other *logv1.Instance
		ended string
	}{
		"the same address":   {&logv1.Instance{Workload: "shop/db", Address: "10.0.0.1", ProvenAddress: "10.0.0.1"}, "replaced"},
		"behind a NAT":       {&logv1.Instance{Workload: "shop/db", Address: "192.168.0.1", DialAddress: "10.0.0.1", ProvenAddress: "10.0.0.1"}, "replaced"},
		"an unproven claim":  {&logv1.Instance{Workload: "shop/db", Address: "10.0.0.1", ProvenAddress: "10.0.0.9"}, ""},
		"only the same NAT":  {&logv1.Instance{Workload: "shop/db", Address: "10.0.0.9", ProvenAddress: "10.0.0.1"}, ""},
		"a workload near it": {&logv1.Instance{Workload: "shop/web", Address: "10.0.0.1", ProvenAddress: "10.0.0.1"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "db", ProvenAddress: "10.0.0.1"}}})
			w.withdraw("db")
			c.other.Id = "later"
			w.enroll(c.other)
			w.expect("db", c.ended)
			if w.withdraw("later") {
				w.expect("db", c.ended)
				w.expect("later", "")
			}
		})
	}
}

func TestBegin(t *testing.T) {
	w := newWorld(t)
	w.enroll(&logv1.Instance{Id: "pod", Workload: "shop/db", Address: "10.0.0.2", Pod: &logv1.Pod{Cluster: "east", Ready: true}})
	w.enroll(&logv1.Instance{Id: "caller", Workload: "shop/web", Address: "10.0.0.3"})
	w.apply(&logv1.Entry{Op: &logv1.Entry_SetInstanceState{SetInstanceState: &logv1.SetInstanceState{Instance: "db", State: logv1.InstanceState_INSTANCE_STATE_LEAVING}}})
	for _, id := range []string{"pod", "caller", "db"} {
		w.withdraw(id)
		if i, _ := w.st.Instance(id); i.Standby != nil {
			t.Errorf("instance %s has a standby record", id)
		}
	}
}

func TestRevisionAtEnrollment(t *testing.T) {
	w := newWorld(t)
	want := w.st.Revision()
	w.change("Grant reads")
	i, _ := w.st.Instance("db")
	if got := standby.RevisionAtEnrollment(w.st, i); got != want {
		t.Errorf("got revision %d, want %d", got, want)
	}
}

// TestNetworkGateway checks that a network's gateway dials a disconnected instance only while it is on standby.
func TestNetworkGateway(t *testing.T) {
	w := newWorld(t)
	w.change("Mesh mesh {trustDomain: shop.example, networks: [{name: site, cidrs: [10.0.0.0/24], gateway: {addresses: ['192.0.2.1:15443']}}]}")
	w.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "db", ProvenAddress: "10.0.0.1", Network: new("site")}}})
	w.apply(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{
		Confirmed: []*logv1.ConfirmedPorts{{Instance: "db", Address: "10.0.0.1", Ports: []uint32{22}}},
	}}})
	expect := func(targets int) {
		t.Helper()
		ix := w.index()
		if got := view.RelayTargets(w.st, ix, ix.NetworkOfGateway(spec.Ref{Namespace: "mesh", Name: "site"})); len(got) != targets {
			t.Errorf("the gateway dials %v, want %d targets", got, targets)
		}
	}
	w.withdraw("db")
	expect(1)
	w.change("Grant people")
	w.expect("db", "outdated")
	expect(0)
}
