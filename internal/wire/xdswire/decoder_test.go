package xdswire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"strings"
	"testing"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

func resource(typeURL, name string, value []byte) *xds.Resource {
	return &xds.Resource{Type: typeURL, Name: name, Version: fmt.Sprint(crc32.ChecksumIEEE(value)), Body: &anypb.Any{TypeUrl: typeURL, Value: value}}
}

// link is a stream from a server to an agent.
type link struct {
	t *testing.T
	Encoder
	Decoder
}

func newLink(t *testing.T, offered ...string) *link {
	return &link{t: t, Encoder: NewEncoder(offered, new(Cache))}
}

func (l *link) encode(r *xds.Resource, removed ...string) *discoveryv3.DeltaDiscoveryResponse {
	m := &discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: r.Type, Nonce: "1", SystemVersionInfo: r.Version, ControlPlane: &corev3.ControlPlane{Identifier: "a"}, RemovedResources: removed,
	}
	l.Encode(m, []*xds.Resource{r})
	return m
}

// send checks that the agent gets what an agentless proxy would get, and reports whether the response was much shorter than that.
func (l *link) send(r *xds.Resource, removed ...string) (short bool) {
	l.t.Helper()
	m, want := l.encode(r, removed...), new(link).encode(r, removed...)
	short = proto.Size(m) < proto.Size(want)/4
	got, _, err := l.Decode(m)
	if err != nil || len(got) != 1 || !proto.Equal(got[0], want) {
		l.t.Fatalf("decoding %s: got %v and %v, want the original response", r.Name, got, err)
	}
	return short
}

func (l *link) heldBases() (n int) {
	for range l.Decoder.bases.Range {
		n++
	}
	return n
}

// routes returns a version of a resource that only a base can shorten.
func routes(name string, version int) *xds.Resource {
	return resource(xds.RouteType, name, fmt.Append(noise(1, 4000), version))
}

func TestNegotiation(t *testing.T) {
	for want, offered := range map[string][]string{
		"plain": {"future"}, "compressed": {Version}, "delta": append(Offer(), "3"), "delta-without-dictionary": {Version, version2, "dictionary-0"},
	} {
		l := newLink(t, offered...)
		if got := l.Name(); got != want {
			t.Errorf("%v: got the encoding %s, want %s", offered, got, want)
		}
		l.send(routes("a", 1))
		if short := l.send(routes("a", 2)); short != strings.HasPrefix(want, "delta") {
			t.Errorf("%s: the change is short: %v", want, short)
		}
		if want == "delta-without-dictionary" {
			records := l.encode(resource(xds.RouteType, "b", typicalResources[:5000])).Resources[0].Resource.Value
			r := reader{rest: records[1:]}
			_, _, patch := r.field(), r.field(), r.field()
			if _, err := applyPatch(nil, patch, nil, nil); err != nil {
				t.Errorf("an agent with another dictionary: %v", err)
			}
		}
	}
}

// TestBases checks that both sides keep and release the same bases.
func TestBases(t *testing.T) {
	l, small := newLink(t, Offer()...), resource(xds.RouteType, "small", []byte("x"))
	for name, release := range map[string]func(){
		"removed":      func() { l.send(small, "a") },
		"shrunk":       func() { l.send(resource(xds.RouteType, "a", nil)) },
		"unsubscribed": func() { l.Unsubscribe(xds.RouteType, "a"); l.send(resource(xds.ClusterType, "other", nil)) },
	} {
		if first, second, again := l.send(routes("a", 1)), l.send(routes("a", 2)), l.send(routes("a", 2)); first || !second || !again {
			t.Errorf("%s: the responses are short: %v, %v, %v; want all but the first", name, first, second, again)
		}
		if release(); len(l.Encoder.bases)+l.heldBases() > 0 {
			t.Errorf("%s: the server has %d bases and the agent has %d, want none", name, len(l.Encoder.bases), l.heldBases())
		}
	}

	// A new stream continues with the version that both sides have. The cached patch for another base must not be used.
	cache := new(Cache)
	for _, held := range []*xds.Resource{routes("a", 1), routes("a", 1), resource(xds.RouteType, "a", noise(1, 5000)[7:])} {
		l = &link{t: t, Encoder: NewEncoder(Offer(), cache)}
		l.Encoder.Resume(held)
		l.Decoder.Resume(held.Type, &discoveryv3.Resource{Name: held.Name, Resource: held.Body})
		if !l.send(routes("a", 3)) {
			t.Error("the first change on a new stream is not short")
		}
	}
}

func TestSecretsAreNotEncoded(t *testing.T) {
	l := newLink(t, Offer()...)
	for version := range 2 {
		secret := resource(xds.SecretType, "key", fmt.Append(list(1000), version))
		if got, want := l.encode(secret), new(link).encode(secret); !proto.Equal(got, want) {
			t.Errorf("version %d of a secret has %d bytes, want the original %d", version, proto.Size(got), proto.Size(want))
		}
	}
}

func TestWrongBase(t *testing.T) {
	for want, base := range map[string][]byte{"does not have": nil, "checksum": noise(2, 5000)} {
		l := newLink(t, Offer()...)
		l.Encoder.Resume(routes("a", 1))
		l.Decoder.Resume(xds.RouteType, &discoveryv3.Resource{Name: "a", Resource: &anypb.Any{Value: base}})
		if got, _, err := l.Decode(l.encode(routes("a", 2))); got != nil || err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %d responses and %v, want an error with %q", len(got), err, want)
		}
	}
}

func TestOversizedResult(t *testing.T) {
	record := appendField(appendField(appendField([]byte{0}, "a"), "1"), binary.AppendUvarint(nil, maxSize+1))
	if _, _, err := new(Decoder).Decode(response(patchesType, 1, record)); err == nil || !strings.Contains(err.Error(), "exceeds the limit") {
		t.Errorf("got %v, want an error about the limit", err)
	}
}

// TestKnown checks that a body from Known serves as the base for a version that is not known.
func TestKnown(t *testing.T) {
	l, first := newLink(t, Offer()...), routes("a", 1)
	l.Known = func(_, _, version string) (*anypb.Any, bool) { return first.Body, version == first.Version }
	if got, _, err := l.Decode(l.encode(first)); err != nil || got[0].Resources[0].Resource != first.Body {
		t.Fatalf("got %v, want the known body", err)
	}
	if !l.send(routes("a", 2)) {
		t.Error("the next version is not short")
	}
}

// TestKnownInVersion1 checks that Known also replaces the resources of a compressed response.
func TestKnownInVersion1(t *testing.T) {
	known, other := &anypb.Any{}, &anypb.Any{Value: make([]byte, minSize)}
	d := Decoder{Known: func(_, name, _ string) (*anypb.Any, bool) { return known, name == "a" }}
	m := &discoveryv3.DeltaDiscoveryResponse{Resources: []*discoveryv3.Resource{{Name: "a", Resource: other}, {Name: "b", Resource: other}}}
	Compress(m)
	if got, _, err := d.Decode(m); err != nil || got[0].Resources[0].Resource != known || !proto.Equal(got[0].Resources[1].Resource, other) {
		t.Errorf("got the error %v, want the known body for the first resource only", err)
	}
}

// TestCombinedAnswers checks which requests reach the server when Envoy answers the extensions of one response.
func TestCombinedAnswers(t *testing.T) {
	for answers, want := range map[string]string{
		"1 2 3":  "1,2,3",
		"3 1 2":  "3,1,2",
		"1 2! 3": "1,2! 3",
		"1! 2 3": "1! 2,3",
		"1 2+ 3": "1,2 3",
		"1 9 2":  "9",
	} {
		l, m := newLink(t, Offer()...), &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, Nonce: "1,2,3"}
		l.Encode(m, []*xds.Resource{resource(m.TypeUrl, "a", list(1)), resource(m.TypeUrl, "b", list(2)), resource(m.TypeUrl, "c", list(3))})
		if got, _, err := l.Decode(m); err != nil || len(got) != 3 || got[1].Nonce != "2" || got[1].SystemVersionInfo != got[1].Resources[0].Version {
			t.Fatalf("got %v and %v, want a response for each extension", got, err)
		}
		var sent []string
		for answer := range strings.FieldsSeq(answers) {
			r, mark := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ExtensionType, ResponseNonce: answer[:1]}, ""
			switch answer[1:] {
			case "!":
				r.ErrorDetail, mark = &statuspb.Status{}, "!"
			case "+":
				r.ResourceNamesSubscribe = []string{"d"}
			}
			if send, _ := l.Request(r); send {
				sent = append(sent, r.ResponseNonce+mark)
			}
		}
		if got := strings.Join(sent, " "); got != want {
			t.Errorf("answers %s: the server receives %s, want %s", answers, got, want)
		}
	}
}

// TestCacheIsBounded checks that a cache keeps a value that is in use, and drops the others.
func TestCacheIsBounded(t *testing.T) {
	var c recent[int]
	value, computed := make([]byte, generationSize/8), 0
	for key := 1; key < 100; key++ {
		c.get(0, func() []byte { computed++; return nil })
		c.get(key, func() []byte { return value })
	}
	if held := len(c.young) + len(c.old); computed != 1 || held > 20 {
		t.Errorf("the value in use was computed %d times and %d values are held, want 1 and at most 20", computed, held)
	}
}

// TestVersion2 decodes records that have every kind of field and step. Never regenerate the file, because other releases send and
// expect this format.
func TestVersion2(t *testing.T) {
	const fixture = "testdata/version-2"
	base, head, tail := list(40), slices.Concat(list(2), []byte("a new head")), slices.Concat(list(40)[300:], noise(1, 50), noise(1, 50))
	records, err := os.ReadFile(fixture)
	if errors.Is(err, os.ErrNotExist) {
		records = appendField(appendField([]byte{dropBase}, "gone"), xds.ClusterType)
		records = appendField(appendField(appendField(append(records, ownType|withTail), "a"), "v2"), "own")
		records = binary.AppendUvarint(appendField(records, newPatch(head, base[:200], noDictionary)), 200)
		records = appendField(records, newPatch(tail, base[200:], noDictionary))
		err = errors.Join(os.MkdirAll("testdata", 0o750), os.WriteFile(fixture, records, 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}
	var d Decoder
	d.Resume(xds.RouteType, &discoveryv3.Resource{Name: "a", Resource: &anypb.Any{Value: base}})
	got, err := d.readRecords(xds.RouteType, records, maxSize)
	want := &discoveryv3.Resource{Name: "a", Version: "v2", Resource: &anypb.Any{TypeUrl: "own", Value: slices.Concat(head, tail)}}
	if err != nil || len(got) != 1 || !proto.Equal(got[0], want) {
		t.Errorf("got %v and %v, want %v", got, err, want)
	}
}

// FuzzRecords checks that no response makes an agent panic or exceed its limit.
func FuzzRecords(f *testing.F) {
	records, err := os.ReadFile("testdata/version-2")
	if err != nil {
		f.Fatal(err)
	}
	for n := range records {
		f.Add(records[:n+1])
	}
	base := &discoveryv3.Resource{Name: "a", Resource: &anypb.Any{Value: list(40)}}
	f.Fuzz(func(t *testing.T, records []byte) {
		const limit = 1 << 16
		var d Decoder
		d.Resume(xds.RouteType, base)
		got, _ := d.readRecords(xds.RouteType, records, limit)
		size := 0
		for _, r := range got {
			size += len(r.Resource.Value)
		}
		if size > limit {
			t.Errorf("restored %d bytes, want at most %d", size, limit)
		}
	})
}
