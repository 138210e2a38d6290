package envoyoracle_test

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/envoyoracle"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// shrinking is the time limit for finding a smaller failing case.
const shrinking = 2 * time.Minute

// shrink looks for the smallest spec and request that reproduce a disagreement. It removes documents, then
// removes fields, and then simplifies the request. It sends the request through Envoy after each step.
func shrink(p *envoyoracle.Proxy, f *disagreement) string {
	deadline := time.Now().Add(shrinking)
	small := *f
	better := func(docs []*spec.Document, q envoyoracle.Probe) bool {
		says, ok := disagrees(p, docs, q)
		if ok {
			small.docs, small.probe, small.says = docs, q, says
		}
		return ok
	}
	found := better(f.docs, f.probe)
	for found {
		before := small
		for i := len(small.docs) - 1; i >= 0 && time.Now().Before(deadline); i-- {
			better(slices.Delete(slices.Clone(small.docs), i, i+1), small.probe)
		}
		for i := range small.docs {
			for n := 0; time.Now().Before(deadline); {
				d := &spec.Document{Document: proto.CloneOf(small.docs[i].Document)}
				left := n
				if !removeNth(d.ProtoReflect(), &left) {
					break
				}
				docs := slices.Clone(small.docs)
				docs[i] = d
				if !better(docs, small.probe) {
					n++
				}
			}
		}
		for _, simplify := range simplifications {
			q := small.probe
			if simplify(&q); !reflect.DeepEqual(q, small.probe) && time.Now().Before(deadline) {
				better(small.docs, q)
			}
		}
		if reflect.DeepEqual(before, small) || time.Now().After(deadline) {
			break
		}
	}
	again := "it happened again, and this is the smallest case found"
	if !found {
		again = "it did not happen a second time, so this is the whole case"
	}
	return fmt.Sprintf("Envoy and the evaluator disagree (%s). To replay: make fuzz-authz SEED=%d N=1\n%s\nThe request: %s\nThe spec:\n%s", again, f.seed, small.says, small.probe,
		(&envoyoracle.Spec{Docs: small.docs}).YAML())
}

// disagrees reports whether the spec is valid and Envoy and the evaluator reach different decisions on a
// request.
func disagrees(p *envoyoracle.Proxy, docs []*spec.Document, q envoyoracle.Probe) (says string, ok bool) {
	written := slices.DeleteFunc(slices.Clone(docs), (*spec.Document).IsApproval)
	_, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte((&envoyoracle.Spec{Docs: written}).YAML())}})
	if len(problems) > 0 || len(spec.Check(docs, specgen.TrustDomain)) > 0 {
		return "", false
	}
	s := envoyoracle.NewSpec(specgen.TrustDomain, docs)
	s.Instances = q.Instances
	ref, ok := s.ProxyFor(q.Request.Request)
	if !ok {
		return "", false
	}
	h, err := p.Load(s, ref)
	if err != nil {
		return "", false
	}
	answers, err := h.Send([]envoyoracle.Probe{q})
	if err != nil {
		return "", false
	}
	says = h.Difference(q, answers[0])
	return says, says != ""
}

// removeNth removes the nth field, list item or map key from a message. It returns false if the message has
// fewer than that.
func removeNth(m protoreflect.Message, n *int) bool {
	this := func() bool { *n--; return *n < 0 }
	fields := m.Descriptor().Fields()
	for i := range fields.Len() { // Range would visit the fields in an undefined order
		fd := fields.Get(i)
		if !m.Has(fd) {
			continue
		}
		if this() {
			m.Clear(fd)
			return true
		}
		switch {
		case fd.IsMap():
		case fd.IsList():
			list := m.Mutable(fd).List()
			for at := range list.Len() {
				if this() {
					for ; at+1 < list.Len(); at++ {
						list.Set(at, list.Get(at+1))
					}
					list.Truncate(list.Len() - 1)
					return true
				}
				if fd.Message() != nil && removeNth(list.Get(at).Message(), n) {
					return true
				}
			}
		case fd.Message() != nil:
			if removeNth(m.Mutable(fd).Message(), n) {
				return true
			}
		}
	}
	return false
}

// simplifications lists functions that each simplify one aspect of a probe.
var simplifications = []func(*envoyoracle.Probe){
	func(q *envoyoracle.Probe) { q.Target = "" },
	func(q *envoyoracle.Probe) { q.Authority, q.Target = "", "" },
	func(q *envoyoracle.Probe) { q.Headers = nil },
	func(q *envoyoracle.Probe) { q.Headers = q.Headers[:max(len(q.Headers)-1, 0)] },
	func(q *envoyoracle.Probe) { q.Headers = q.Headers[min(1, len(q.Headers)):] },
	func(q *envoyoracle.Probe) { q.Token, q.Authorization, q.Login = policy.Token{}, nil, nil },
	func(q *envoyoracle.Probe) {
		if q.Token.State == policy.TokenValid && q.Login == nil {
			q.Authorization = []string{"Bearer " + reqgen.GoodToken}
		}
	},
	func(q *envoyoracle.Probe) { q.Source = netip.Addr{} },
	func(q *envoyoracle.Probe) { q.Denied = false },
	func(q *envoyoracle.Probe) { q.Upgrade = "" },
	func(q *envoyoracle.Probe) { q.Path = "/" },
	func(q *envoyoracle.Probe) { q.Path = "/a" },
	func(q *envoyoracle.Probe) { q.Path = q.Path[:(len(q.Path)+1)/2] },
	func(q *envoyoracle.Probe) { q.Path = q.Path[:max(len(q.Path)-1, 0)] },
	func(q *envoyoracle.Probe) { q.Method = "GET" },
	func(q *envoyoracle.Probe) {
		if q.Protocol == envoyoracle.HTTP2 {
			q.Protocol = envoyoracle.HTTP1
		}
	},
}
