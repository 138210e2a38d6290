package serve

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

// agentClient is a stream that uses the newest encoding.
type agentClient struct {
	*client
	decoder xdswire.Decoder
}

func (s *server) connectAgent(instance string) *agentClient {
	ctx, cancel := context.WithTimeout(metadata.NewOutgoingContext(s.t.Context(), metadata.MD{xdswire.Header: xdswire.Offer()}), patience)
	s.t.Cleanup(cancel)
	stream, err := adsclient.Open(ctx, s.dial("node/"+instance), instance)
	c := &agentClient{client: &client{stream, s.t}}
	c.must(err)
	return c
}

// answer checks the content of the next message, ACKs all of its responses except for the rejected ones, and returns its size.
func (c *agentClient) answer(want string, rejected ...string) (size int) {
	c.t.Helper()
	m, err := c.Recv()
	c.must(err)
	size = proto.Size(m)
	responses, _, err := c.decoder.Decode(m)
	c.must(err)
	var got []string
	for _, m := range responses {
		got = append(got, adsclient.Format(m))
		r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.TypeUrl, ResponseNonce: m.Nonce}
		if slices.Contains(rejected, adsclient.Format(m)) {
			r.ErrorDetail = &statuspb.Status{Message: "invalid"}
		}
		if send, _ := c.decoder.Request(r); send {
			c.must(c.Send(r))
		}
	}
	if got := strings.Join(got, ", "); got != want {
		c.t.Fatalf("received %q, want %q", got, want)
	}
	return size
}

// padded returns extensions, of which the named one starts with the given number of hardly compressible bytes.
func padded(name string, size int, extensions ...string) *xds.Resources {
	for i := range extensions {
		extensions[i] = "extension " + extensions[i]
	}
	resources := target(extensions...)
	var padding []byte
	for n := uint32(1); len(padding) < size; n = n*1664525 + 1013904223 {
		padding = fmt.Append(padding, n)
	}
	body := resources.Get(xds.ExtensionType, name).Body
	body.Value = append(padding, body.Value...)
	return resources
}

// TestExtensionBatches checks that extensions travel together unless they are large, and that a NACK affects only one of them.
func TestExtensionBatches(t *testing.T) {
	s := newServer(t)
	c := s.connectAgent("a")
	c.subscribe(xds.ExtensionType, "a", "b", "c", "large")
	s.await("a")
	s.SetResources(1, map[string]*xds.Resources{"a": padded("large", maxBatchBytes, "a@1", "b@1", "c@1", "large@1")})
	c.answer("+a@1, +b@1, +c@1", "+b@1")
	c.answer("+large@1")
	s.status("a", func(p testStatus) bool { return len(p.Nacks) == 1 && p.Nacks[0].Resource == "b" })
	s.SetResources(2, map[string]*xds.Resources{"a": padded("large", maxBatchBytes, "a@1", "b@2", "c@1", "large@1")})
	c.answer("+b@2")
	s.status("a", func(p testStatus) bool { return p.AckedRevision == 2 && len(p.Nacks) == 0 })
}

// TestDeltas checks that changes stay short after a NACK, skipped versions and a reconnect, and that a lost base is not used.
func TestDeltas(t *testing.T) {
	const size = 8000
	s := newServer(t, func(c *Config) { c.Retain = true })
	set := func(version uint64) *xds.Resource {
		resources := padded("list", size, fmt.Sprint("list@", version))
		s.SetResources(version, map[string]*xds.Resources{"a": resources})
		return resources.Get(xds.ExtensionType, "list")
	}
	check := func(what string, got int, short bool) {
		t.Helper()
		if got < size/20 != short {
			t.Errorf("%s: received %d bytes for a resource of %d", what, got, size)
		}
	}
	set(1)
	c := s.connectAgent("a")
	c.subscribe(xds.ExtensionType, "list")
	check("first version", c.answer("+list@1"), false)
	set(2)
	check("change", c.answer("+list@2", "+list@2"), true)
	set(3)
	s.status("a", func(p testStatus) bool { return p.Sent.Current })
	set(4) // the stream still waits for the ACK of version 3
	held := set(5)
	check("change after a NACK", c.answer("+list@3"), true)
	check("skipped version", c.answer("+list@5"), true)
	c.unsubscribe(xds.ExtensionType, "list")
	c.subscribe(xds.ExtensionType, "list")
	check("new subscription", c.answer("+list@5"), false)

	reconnect := func() {
		_ = c.Close() // returns the stream's final status
		c = s.connectAgent("a")
		c.decoder.Resume(held.Type, &discoveryv3.Resource{Name: held.Name, Resource: held.Body})
		c.must(c.Resume(xds.ExtensionType, map[string]string{"list": held.Version}, "list"))
	}
	reconnect()
	s.status("a", func(p testStatus) bool { return p.AckedRevision == 5 })
	set(6)
	check("change after a reconnect", c.answer("+list@6"), true)
	reconnect()
	check("reconnect with a version that the server has dropped", c.answer("+list@6"), false)
}
