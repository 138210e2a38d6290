package xdswire

import (
	"cmp"
	"fmt"
	"strings"
	"sync"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// A Decoder restores the responses of a stream that has sent Offer, whichever encoding the server has chosen. The zero value is
// ready for use. One goroutine may call Decode while another calls the other methods.
//
// A client that opens another stream can keep its Decoder, if it lists the versions that it received last. Otherwise it needs a new
// Decoder, and must call Resume.
type Decoder struct {
	// Known lets a client that simulates many agents skip most of the work for a resource. If it returns true, its first result
	// becomes the resource's body. That result must be the body that a Decoder has returned for the same version, or nil if the
	// client never needs any version of the resource. For a gate, it must be nil. The field may be nil.
	Known func(typeURL, name, version string) (*anypb.Any, bool)

	bases  sync.Map // holds a []byte for each resourceID; usually the same bytes as in the client's store
	server *corev3.ControlPlane

	mu      sync.Mutex        // guards batches and their contents
	batches map[string]*batch // by the nonce of each unanswered extension
}

// A batch tracks the answers to the extensions of one response.
type batch struct {
	unanswered int
	held       []string // the nonces of the ACKs that the server has not received yet
}

// Resume records a resource whose version the client is about to list in its first request for that type.
func (d *Decoder) Resume(typeURL string, r *discoveryv3.Resource) {
	if value := r.GetResource().GetValue(); isBase(typeURL, len(value)) {
		d.bases.Store(resourceID{typeURL, r.Name}, value)
	}
}

// Decode returns the responses for Envoy that a response from the server stands for. It may modify m, and reports whether the
// result differs from what the server has sent. After an error, the stream must end.
func (d *Decoder) Decode(m *discoveryv3.DeltaDiscoveryResponse) (out []*discoveryv3.DeltaDiscoveryResponse, changed bool, err error) {
	if changed, err = Restore(m, d.Known); err != nil {
		return nil, false, err
	}
	if len(m.Resources) != 1 || m.Resources[0].GetResource().GetTypeUrl() != patchesType {
		return []*discoveryv3.DeltaDiscoveryResponse{m}, changed, nil
	}
	d.server = cmp.Or(m.ControlPlane, d.server)
	m.ControlPlane = d.server
	for _, name := range m.RemovedResources {
		d.bases.Delete(resourceID{m.TypeUrl, name})
	}
	if m.Resources, err = d.readRecords(m.TypeUrl, m.Resources[0].Resource.Value, maxSize); err != nil {
		return nil, false, err
	}
	if m.TypeUrl != xds.ExtensionType {
		return []*discoveryv3.DeltaDiscoveryResponse{m}, true, nil
	}
	out, err = d.split(m)
	return out, true, err
}

// readRecords returns the resources in a sequence of records, and updates the bases. It restores at most limit bytes.
func (d *Decoder) readRecords(typeURL string, records []byte, limit int) (out []*discoveryv3.Resource, err error) {
	for r := (reader{rest: records}); len(r.rest) > 0; {
		flags, name := r.number(), string(r.field())
		if flags == dropBase {
			if d.bases.Delete(resourceID{string(r.field()), name}); r.failed {
				return nil, errDamaged
			}
			continue
		}
		resource := &discoveryv3.Resource{Name: name, Version: string(r.field())}
		body := &anypb.Any{TypeUrl: typeURL}
		if flags&ownType != 0 {
			body.TypeUrl = string(r.field())
		}
		p := patches{head: r.field()}
		if flags&withTail != 0 {
			p.baseTail, p.tail = r.number(), r.field()
		}
		if limit -= p.size() + entryOverhead; limit < 0 {
			return nil, fmt.Errorf("a response of type %s exceeds the limit of %d bytes", typeURL, maxSize)
		}
		if err = errDamaged; !r.failed && flags&^(ownType|withTail) == 0 {
			err = d.restore(resourceID{typeURL, name}, resource, body, p)
		}
		if err != nil {
			return nil, fmt.Errorf("restore version %s of %s: %w", resource.Version, name, err)
		}
		out = append(out, resource)
	}
	return out, nil
}

// patches holds the patches of one record.
type patches struct {
	head, tail []byte
	baseTail   int
}

func (p patches) size() int { return resultSize(p.head) + resultSize(p.tail) }

func (p patches) apply(base []byte) ([]byte, error) {
	out, err := applyPatch(make([]byte, 0, p.size()), p.head, base, typicalResources)
	if err != nil || p.tail == nil {
		return out, err
	}
	return applyPatch(out, p.tail, base[min(p.baseTail, len(base)):], typicalResources)
}

// restore sets the body of a resource, given a body that has only its type.
func (d *Decoder) restore(id resourceID, r *discoveryv3.Resource, body *anypb.Any, p patches) (err error) {
	stored, hasBase := d.bases.Load(id)
	known := false
	if d.Known != nil {
		r.Resource, known = d.Known(id.typeURL, id.name, r.Version)
	}
	if known {
		body = r.Resource
	} else {
		base, _ := stored.([]byte)
		if body.Value, err = p.apply(base); err == nil {
			r.Resource, err = xds.Expand(body)
		}
	}
	if err == nil && isBase(id.typeURL, len(body.GetValue())) {
		d.bases.Store(id, body.Value)
	} else if hasBase {
		d.bases.Delete(id)
	}
	return err
}

// split returns a response for each extension. Envoy rejects a response as a whole, and its admin interface shows only the
// response's version for an extension.
func (d *Decoder) split(m *discoveryv3.DeltaDiscoveryResponse) ([]*discoveryv3.DeltaDiscoveryResponse, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	nonces := strings.Split(m.Nonce, nonceSeparator)
	if len(nonces) == 1 && len(m.Resources) <= 1 {
		delete(d.batches, m.Nonce) // an earlier stream may have ended without an answer to this nonce
		for _, r := range m.Resources {
			m.SystemVersionInfo = r.Version
		}
		return []*discoveryv3.DeltaDiscoveryResponse{m}, nil
	}
	if len(nonces) != len(m.Resources) || len(m.RemovedResources) > 0 {
		return nil, fmt.Errorf("a response with %d extensions has %d nonces and %d removals", len(m.Resources), len(nonces), len(m.RemovedResources))
	}
	if d.batches == nil {
		d.batches = map[string]*batch{}
	}
	b, out := &batch{unanswered: len(nonces)}, make([]*discoveryv3.DeltaDiscoveryResponse, len(nonces))
	for i, r := range m.Resources {
		d.batches[nonces[i]] = b
		out[i] = &discoveryv3.DeltaDiscoveryResponse{
			TypeUrl: m.TypeUrl, Nonce: nonces[i], SystemVersionInfo: r.Version, ControlPlane: m.ControlPlane, Resources: m.Resources[i : i+1 : i+1],
		}
	}
	return out, nil
}

// Request prepares a request for the server. It reports whether to send the request, and whether it has modified it.
//
// It holds back the ACK of an extension until the others from the same response have been answered, and then adds it to the last
// answer. It also removes Envoy's list of its hundreds of built-in extensions, which no server reads.
func (d *Decoder) Request(r *discoveryv3.DeltaDiscoveryRequest) (send, changed bool) {
	if changed = len(r.GetNode().GetExtensions()) > 0; changed {
		r.Node.Extensions = nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	b := d.batches[r.ResponseNonce]
	if b == nil || r.TypeUrl != xds.ExtensionType {
		return true, changed
	}
	delete(d.batches, r.ResponseNonce)
	b.held = append(b.held, r.ResponseNonce)
	if b.unanswered--; b.unanswered > 0 && r.ErrorDetail == nil && len(r.ResourceNamesSubscribe)+len(r.ResourceNamesUnsubscribe) == 0 {
		return false, false
	}
	r.ResponseNonce, b.held = JoinNonces(b.held), nil
	return true, true
}
