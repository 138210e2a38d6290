package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

var (
	payCredential = document("Credential", "shop", "pay", `{hosts: [api.pay.example], header: {name: authorization, prefix: "Bearer "}}`)
	payGrant      = document("Grant", "shop", "pay", "{from: {workloads: [web]}, to: {services: [pay], methods: [GET]}}")
)

// payShop returns the namespace shop with a service that uses the Credential pay.
func payShop(port int) string {
	return workload("shop", "web") + workload("shop", "batch") +
		document("Service", "shop", "pay", fmt.Sprintf("{external: {hosts: [api.pay.example], port: %d, credential: pay}}", port))
}

// newCredentialCluster starts servers that resolve no host names.
func newCredentialCluster(t *testing.T, servers int) *cluster {
	return newCluster(t, servers, func(cfg *controlplane.Config) {
		checkOften(cfg)
		cfg.Resolution.Resolver = noHosts{}
	})
}

type noHosts struct{}

func (noHosts) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return nil, errors.New("no such host")
}

func (c *cluster) setValue(credential, value string) uint64 {
	c.t.Helper()
	return mesh.Retry(c.Mesh, "setting a value", func() (*ztv1.SetCredentialResponse, error) {
		return c.Admin().SetCredential(c.ctx(), &ztv1.SetCredentialRequest{Credential: credential, Value: []byte(value)})
	}).Credential.Version
}

// payStatus returns the status of the only Credential.
func (c *cluster) payStatus() *ztv1.CredentialStatus {
	c.t.Helper()
	return mesh.Retry(c.Mesh, "listing a credential", func() (*ztv1.ListCredentialsResponse, error) {
		return c.Admin().ListCredentials(c.ctx(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: "pay"})
	}).Credentials[0]
}

// valueStream is an agent's WatchCredentials stream.
type valueStream struct {
	ztv1.NodeService_WatchCredentialsClient
	c *cluster
}

// watchValues opens a stream for an agent that has the given version of shop/pay. It also returns the first response.
func (c *cluster) watchValues(s *mesh.Server, in *mesh.Instance, from string, version uint64) (*valueStream, string, error) {
	stream, err := ztv1.NewNodeServiceClient(s.Dial(from, in.Node)).WatchCredentials(c.t.Context())
	if err != nil {
		return nil, "", err
	}
	v := &valueStream{stream, c}
	v.confirm(version)
	first, err := v.next()
	return v, first, err
}

// followValues opens a stream, and waits until it delivers the wanted headers.
func (c *cluster) followValues(s *mesh.Server, in *mesh.Instance, want string) (v *valueStream) {
	c.t.Helper()
	var first string
	c.Until("the server serves the agent", func() bool {
		var err error
		v, first, err = c.watchValues(s, in, in.Address, 0)
		return err == nil
	})
	if first != want {
		v.await(want)
	}
	return v
}

func (v *valueStream) confirm(version uint64) {
	_ = v.Send(&ztv1.WatchCredentialsRequest{Held: []*ztv1.CredentialHolder{{Credential: "shop/pay", Version: version}}}) // Recv returns the error
}

// next returns the headers in the next response, each followed by a semicolon.
func (v *valueStream) next() (headers string, err error) {
	resp, err := wait.Until(v.c.ctx(), v.Recv)
	for _, value := range resp.GetCredentials() {
		headers += string(value.GetHeader()) + ";"
	}
	return headers, err
}

func (v *valueStream) await(want string) {
	v.c.t.Helper()
	for {
		got, err := v.next()
		if err != nil {
			v.c.t.Fatalf("waiting for the headers %q: %v", want, err)
		}
		if got == want {
			return
		}
	}
}

// TestCredentialDelivery follows a value on a follower, through rotations and every event that withdraws it.
func TestCredentialDelivery(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 3)
	c.Submit(payShop(443) + payCredential + payGrant)
	follower := c.Others(c.Leader())[0]
	web, batch := c.EnrolAgent("shop/web"), c.EnrolAgent("shop/batch")
	stream := c.followValues(follower, web, ";")
	missing := func() bool {
		resp := mesh.Retry(c.Mesh, "the status", func() (*ztv1.GetStatusResponse, error) { return c.Admin().GetStatus(c.ctx(), &ztv1.GetStatusRequest{}) })
		return slices.ContainsFunc(resp.Warnings, func(w *ztv1.Warning) bool { return w.Code == "credential-missing" })
	}
	if !missing() {
		t.Error("the status does not warn about the missing value")
	}

	version := c.setValue("shop/pay", "one\n")
	stream.await("Bearer one;")
	stream.confirm(version)
	c.Until("the leader lists the follower's holder", func() bool {
		h := c.payStatus().Holders
		return len(h) == 1 && h[0].Instance == web.ID && h[0].Version == version
	})
	if got := c.payStatus(); missing() || !slices.Equal(got.Users, []string{"shop/web"}) || got.SetBy != "admin/admin" {
		t.Errorf("the status is %v", got)
	}
	c.followValues(follower, batch, "")
	c.check(errorOf(c.connect(follower, web).Recv())) // the original's proxy now holds the instance
	if _, _, err := c.watchValues(follower, web, c.Loopback(), 0); status.Code(err) != codes.Aborted {
		t.Errorf("a copy of the instance got %v, want Aborted", err)
	}
	agentless := c.Enrol("shop/web")
	if _, got, err := c.watchValues(follower, agentless, agentless.Address, 0); err == nil {
		t.Errorf("an instance without an agent got %q", got)
	}

	// The value survives the rotation of the key-encryption key, a restart without the old key, and a restore.
	old, _ := c.rotate("")
	c.dropKey(old)
	follower.Stop()
	follower.Start()
	stream = c.followValues(follower, web, "Bearer one;")
	backup := c.file(c.backup(c.Leader()))

	c.setValue("shop/pay", "two")
	stream.await("Bearer two;")
	c.Submit(payShop(443) + payCredential)
	stream.await("")
	c.Submit(payShop(443) + payCredential + payGrant + document("Block", "shop", "b", "{services: [pay], reason: r}"))
	c.Submit(payShop(443) + payCredential + payGrant)
	stream.await("Bearer two;")
	c.Submit(payShop(443) + payCredential + payGrant + document("Block", "shop", "b", "{services: [pay], reason: r}"))
	stream.await("")
	c.Submit(payShop(443) + payCredential + payGrant)
	stream.await("Bearer two;")
	deregister := &ztv1.DeregisterInstanceRequest{Instance: web.ID, IdempotencyKey: mesh.NewID()}
	mesh.Retry(c.Mesh, "deregistering", func() (*ztv1.DeregisterInstanceResponse, error) {
		return c.Admin().DeregisterInstance(c.ctx(), deregister)
	})
	stream.await("")
	if _, err := stream.next(); status.Code(err) != codes.PermissionDenied {
		t.Errorf("the stream of a deregistered instance ended with %v", err)
	}

	keys := follower.Keys()
	for _, s := range c.Servers {
		s.Stop()
	}
	c.followValues(c.Restore(backup, keys), web, "Bearer one;")
}

// TestReceiptAwaitsErasure checks that a revision which suspends a value is confirmed only after the proxies have discarded
// the value, even if it changes no proxy's configuration.
func TestReceiptAwaitsErasure(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 2)
	c.Submit(payShop(443) + payCredential + payGrant)
	version, web := c.setValue("shop/pay", "one"), c.EnrolAgent("shop/web")
	values := c.followValues(c.Others(c.Leader())[0], web, "Bearer one;")
	values.confirm(version)
	c.Until("the agent to hold the value", func() bool {
		h := c.payStatus().Holders
		return len(h) == 1 && h[0].Version == version
	})

	revision := c.Submit(payShop(443) + strings.Replace(payCredential, "Bearer ", "Token ", 1) + payGrant).Revision
	receipts, err := c.Admin().WatchReceipt(c.ctx(), &ztv1.WatchReceiptRequest{Revision: revision})
	c.check(err)
	receipt, err := receipts.Recv()
	c.check(err)
	if receipt.Complete || len(receipt.Proxies) != 1 || receipt.Proxies[0].Instance != web.ID {
		t.Fatalf("the receipt while the agent holds the suspended value: got %v, want it to wait for %s", receipt, web.ID)
	}
	values.await(";")
	values.confirm(0)
	for !receipt.Complete {
		receipt, err = receipts.Recv()
		c.check(err)
	}
}

// TestEditSuspendsValue checks that no sequence of changes carries a value to another destination, and that only deleting
// the Credential loses it.
func TestEditSuspendsValue(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	original := c.Submit(payShop(443) + payCredential + payGrant).Revision
	const suspends = valuebinding.CodeExceeded
	expect := func(when string, resp interface{ GetWarnings() []*ztv1.Problem }, warning string, usable bool) {
		t.Helper()
		got := ""
		for _, p := range resp.GetWarnings() {
			if p.Code == suspends || p.Code == spec.CodeValueErased {
				got += p.Code
			}
		}
		if status := c.payStatus(); got != warning || (status.Version > 0) != usable {
			t.Fatalf("%s: got the warning %q and the status %v, want %q and a usable value: %t", when, got, status, warning, usable)
		}
	}
	rollback := func() *ztv1.RollbackResponse {
		resp, err := c.Admin().Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: original})
		c.check(err)
		return resp
	}
	c.setValue("shop/pay", "one")
	preview := applyRequest(payShop(8443) + payCredential + payGrant)
	preview.DryRun = true
	expect("a dry run", c.apply(preview), suspends, true)
	expect("a proposal", c.apply(shadowRequest(payShop(8443)+payCredential+payGrant)), "", true)
	expect("removing the service", c.Submit(workload("shop", "web")+payCredential), "", true)
	expect("restoring the service", rollback(), "", true)
	expect("another header", c.Submit(payShop(443)+strings.Replace(payCredential, "authorization", "idempotency-key", 1)+payGrant), suspends, false)
	expect("a rollback to the first header", rollback(), "", true)

	expect("another port", c.Submit(payShop(8443)+payCredential+payGrant), suspends, false)
	if got := c.payStatus(); !got.Suspended || !strings.Contains(got.Problem, "port 8443") {
		t.Errorf("the status is %v", got)
	}
	c.setValue("shop/pay", "two")
	expect("a rollback to another port", rollback(), suspends, false)
	if hint := c.payStatus().Hint; !strings.Contains(hint, "ztctl credential undo") {
		t.Errorf("the hint %q does not offer the value that was set for that port", hint)
	}
	deletion := c.Submit(workload("shop", "web"))
	rollback()
	expect("deleting and restoring the Credential", deletion, spec.CodeValueErased, false)
	c.refused(codes.FailedPrecondition, errorOf(c.Admin().UndoCredential(c.ctx(), &ztv1.UndoCredentialRequest{Credential: "shop/pay"})))

	// Whichever of two concurrent changes commits first, a value is sent only if it was set for the new port.
	for port := 1000; port < 1010; port++ {
		var version uint64
		var wg sync.WaitGroup
		wg.Go(func() {
			resp, err := c.Admin().SetCredential(c.ctx(), &ztv1.SetCredentialRequest{Credential: "shop/pay", Value: []byte("v")})
			if version = resp.GetCredential().GetVersion(); err != nil {
				t.Error(err)
			}
		})
		revision := c.Submit(payShop(port) + payCredential + payGrant).Revision
		wg.Wait()
		if got := c.payStatus(); (got.Version > 0) != (version > revision) || got.Version == 0 && !got.Suspended {
			t.Fatalf("version %d and revision %d left %v", version, revision, got)
		}
	}
}

// TestUndoCredential follows a replaced and suspended value on a follower, through a key rotation, a restart and a restore.
func TestUndoCredential(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 2)
	c.Submit(payShop(443) + payCredential + payGrant)
	follower, web := c.Others(c.Leader())[0], c.EnrolAgent("shop/web")
	c.setValue("shop/pay", "one")
	for range 2 { // a retry must not displace the first value
		mesh.Retry(c.Mesh, "replacing the value", func() (*ztv1.SetCredentialResponse, error) {
			return c.Admin().SetCredential(c.ctx(), &ztv1.SetCredentialRequest{Credential: "shop/pay", Value: []byte("two"), IdempotencyKey: "set"})
		})
	}
	c.Submit(payShop(8443) + payCredential + payGrant)
	old, _ := c.rotate("")
	c.dropKey(old)
	backup, keys := c.file(c.backup(c.Leader())), follower.Keys()
	follower.Stop()
	follower.Start()
	stream := c.followValues(follower, web, ";")
	c.Submit(payShop(443) + payCredential + payGrant)
	stream.await("Bearer two;")
	undo := func(admin ztv1.AdminServiceClient, key string, dryRun bool) {
		t.Helper()
		mesh.Retry(c.Mesh, "undoing the replacement", func() (*ztv1.UndoCredentialResponse, error) {
			return admin.UndoCredential(c.ctx(), &ztv1.UndoCredentialRequest{Credential: "shop/pay", IdempotencyKey: key, DryRun: dryRun})
		})
	}
	undo(c.Admin(), "", true)
	undo(c.Admin(), "first", false)
	undo(c.Admin(), "first", false)
	c.followValues(follower, web, "Bearer one;")
	undo(c.Admin(), "second", false)
	c.followValues(follower, web, "Bearer two;")
	c.check(errorOf(c.Admin().UnsetCredential(c.ctx(), &ztv1.UnsetCredentialRequest{Credential: "shop/pay"})))
	c.refused(codes.FailedPrecondition, errorOf(c.Admin().UndoCredential(c.ctx(), &ztv1.UndoCredentialRequest{Credential: "shop/pay"})))

	for _, s := range c.Servers {
		s.Stop()
	}
	restored := c.Restore(backup, keys)
	stream = c.followValues(restored, web, ";")
	undo(c.Admin(), "restored", false)
	c.Submit(payShop(443) + payCredential + payGrant)
	stream.await("Bearer one;")
}

// TestSetCredentialRejections checks who may set which value, and that no error quotes the value.
func TestSetCredentialRejections(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	stored := document("Credential", "shop", "stored", "{hosts: [a.example], header: {name: x-key}, source: {kubernetes: {cluster: east, secret: a}}}")
	c.Submit(payShop(443) + payCredential + stored)
	owner, stranger := c.addAdmin("sam", "editor", "shop"), c.addAdmin("eve", "editor", "other")
	for _, row := range []struct {
		by                *identity.KeyPair
		credential, value string
		want              codes.Code
	}{
		{stranger, "shop/pay", "CANARY", codes.PermissionDenied},
		{owner, "shop/none", "CANARY", codes.NotFound},
		{owner, "CANARY", "CANARY", codes.InvalidArgument},
		{owner, "shop/pay", "CANARY\x00", codes.InvalidArgument},
		{owner, "shop/pay", strings.Repeat("CANARY", 3000), codes.InvalidArgument},
		{owner, "shop/stored", "CANARY", codes.FailedPrecondition},
	} {
		_, err := c.as(c.Servers[0], row.by).SetCredential(c.ctx(), &ztv1.SetCredentialRequest{Credential: row.credential, Value: []byte(row.value)})
		if message := c.refused(row.want, err); strings.Contains(message, "CANARY") {
			t.Errorf("%s: the error quotes the value: %s", row.credential, message)
		}
	}
	c.refused(codes.PermissionDenied, errorOf(c.as(c.Servers[0], stranger).UnsetCredential(c.ctx(), &ztv1.UnsetCredentialRequest{Credential: "shop/pay"})))
	c.refused(codes.PermissionDenied, errorOf(c.as(c.Servers[0], stranger).UndoCredential(c.ctx(), &ztv1.UndoCredentialRequest{Credential: "shop/pay"})))
	c.refused(codes.PermissionDenied, errorOf(c.as(c.Servers[0], stranger).RefreshCredential(c.ctx(), &ztv1.RefreshCredentialRequest{Credential: "shop/stored"})))
	for body, want := range map[string]string{
		`{"credential": "shop/pay", "value": "CANARY!"}`: "base64", `CANARY`: "base64", `{"credential": "shop/pay", "value": "AA=="}`: "control character",
	} {
		if _, got := c.rest(owner, "POST", "/v1alpha1/credentials:set", body); !strings.Contains(fmt.Sprint(got), want) || strings.Contains(fmt.Sprint(got), "CANARY") {
			t.Errorf("%s: got %v, want an error with %q", body, got, want)
		}
	}

	// A server stores a value from a source only for the binding and the version that it has seen.
	docs, _ := spec.Parse([]spec.File{{Content: []byte(stored)}})
	binding, _ := policy.New(trustDomain, docs).Binding(spec.Ref{Namespace: "shop", Name: "stored"})
	peer := ztv1.NewPeerServiceClient(c.Dial(c.Servers[0].Addresses().Cluster, c.identityOf(c.Servers[0])))
	store := func(value, token string, replaces uint64) (uint64, error) {
		_, err := peer.StoreCredential(c.ctx(), &ztv1.StoreCredentialRequest{Credential: "shop/stored", Value: []byte(value), Binding: token, Replaces: replaces})
		resp, lerr := c.Admin().ListCredentials(c.ctx(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: "stored"})
		c.check(lerr)
		return resp.Credentials[0].Version, err
	}
	c.refused(codes.Aborted, errorOf(store("one", "other", 0)))
	first, err := store("one", binding.Token(), 0)
	c.check(err)
	c.refused(codes.Aborted, errorOf(store("two", binding.Token(), 0)))
	if again, err := store("one", binding.Token(), first); first == 0 || again != first || err != nil {
		t.Errorf("storing the same value changed the version from %d to %d: %v", first, again, err)
	}
	if version, err := store("", binding.Token(), first); version != 0 || err != nil {
		t.Errorf("withdrawing the value left version %d: %v", version, err)
	}
}

// TestSourceWarning checks who sees that a source fails. The source is a Kubernetes cluster that the servers lack.
func TestSourceWarning(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	const sourced = "{hosts: [a.example], header: {name: x-key}, source: {kubernetes: {cluster: east, secret: a}}}"
	c.Submit(document("Credential", "shop", "a", sourced) + document("Credential", "shop", "b", sourced))
	owner, stranger := c.addAdmin("sam", "editor", "shop"), c.addAdmin("eve", "editor", "other")
	warnings := func(by *identity.KeyPair) []*ztv1.Warning {
		resp := mesh.Retry(c.Mesh, "reading the status", func() (*ztv1.GetStatusResponse, error) {
			return c.as(c.Servers[0], by).GetStatus(c.ctx(), &ztv1.GetStatusRequest{})
		})
		return slices.DeleteFunc(resp.Warnings, func(w *ztv1.Warning) bool { return w.Code != "source-failing" })
	}
	metric := func() float64 { return c.Servers[0].Metric(`zt_api_status_warnings{code="source-failing"`) }
	c.Until("the metric counts a warning", func() bool { return metric() == 1 })
	c.Until("one warning names both Credentials and the cause", func() bool {
		got := warnings(owner)
		return len(got) == 1 && got[0].Subject == "shop" && strings.Contains(got[0].Message, "(shop/a, shop/b)") && strings.Contains(got[0].Message, "--kubernetes east=")
	})
	if got := warnings(stranger); len(got) > 0 {
		t.Errorf("another namespace's editor got the warnings %v, want none", got)
	}
	c.Submit(workload("other", "web"))
	checkWarns := func(by *identity.KeyPair, namespace string) bool {
		resp := mesh.Retry(c.Mesh, "checking a namespace", func() (*ztv1.CheckResponse, error) {
			return c.as(c.Servers[0], by).Check(c.ctx(), &ztv1.CheckRequest{Namespace: namespace})
		})
		return slices.ContainsFunc(resp.Problems, func(p *ztv1.Diagnosis) bool { return p.Code == "source-failing" })
	}
	if !checkWarns(owner, "shop") {
		t.Error("the owner's check of shop omits the warning")
	}
	if checkWarns(c.AdminPair(), "other") {
		t.Error("an admin's check of another namespace includes the warning")
	}
	c.Submit(payCredential)
	c.Until("the warning ends with its Credentials", func() bool { return metric() == 0 })
}

// TestCredentialsOverADS checks that only an agentless proxy with a grant gets a value in its xDS stream.
func TestCredentialsOverADS(t *testing.T) {
	t.Parallel()
	c := newCredentialCluster(t, 1)
	all := payShop(443) + payCredential + payGrant
	c.Submit(all)
	c.setValue("shop/pay", "one")
	docs, _ := spec.Parse([]spec.File{{Content: []byte(all)}})
	use, _ := policy.New(trustDomain, docs).CredentialUse(spec.Ref{Namespace: "shop", Name: "pay"})
	name := xds.CredentialSecretName("shop/pay", use.Token)
	subscribe := func(in *mesh.Instance) (next func() string) {
		client, err := adsclient.Open(c.ctx(), c.Servers[0].Dial(in.Address, in.Node), in.ID)
		c.check(err)
		c.check(client.Subscribe(xds.SecretType, name))
		return func() string {
			resp, err := client.Recv()
			c.check(err)
			c.check(client.Ack(resp))
			if len(resp.Resources) == 0 {
				return "(absent)"
			}
			secret := &tlsv3.Secret{}
			c.check(resp.Resources[0].Resource.UnmarshalTo(secret))
			return string(secret.GetGenericSecret().GetSecret().GetInlineBytes())
		}
	}
	next := subscribe(c.Enrol("shop/web"))
	c.Until("the proxy to be unconfirmed, because it has sent no ACK", func() bool {
		h := c.payStatus().Holders
		return len(h) == 1 && h[0].Unconfirmed
	})
	await := func(want string) {
		for next() != want { // fails when the stream's context expires
			t.Logf("waiting for %q", want)
		}
	}
	await("Bearer one")
	for _, in := range []*mesh.Instance{c.Enrol("shop/batch"), c.EnrolAgent("shop/web")} {
		if got := subscribe(in)(); got != "(absent)" {
			t.Errorf("an instance of %s got %q", in.Workload, got)
		}
	}
	c.setValue("shop/pay", "two")
	await("Bearer two")
	c.Submit(strings.Replace(all, "Bearer ", "Token ", 1))
	await("")
	c.setValue("shop/pay", "three")
	await("Token three")
	c.Submit(all)
	c.setValue("shop/pay", "four")
	await("Bearer four")
	c.Submit(all + document("Block", "shop", "b", "{services: [pay], reason: r}"))
	await("")
}
