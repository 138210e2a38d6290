// Package traffic reads recorded requests from a cluster's decision records and from the access logs of
// Envoy, Istio, and ztmesh.
//
// Read parses a log into entries, which contain only the information in the log. A Resolver maps the caller
// and service of each entry to names in a spec. This package does not evaluate policy; package learn
// evaluates the resulting requests.
//
// Logs can be of any size, because only one line or one multiline JSON entry is held in memory at a time.
package traffic

import (
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Verdict indicates whether a request was allowed or denied when it was recorded.
type Verdict uint8

// The possible verdicts of a recorded request.
const (
	NotRecorded Verdict = iota
	Allowed
	Denied
)

// Request represents one or more identical recorded requests or TCP connections. An empty field means that
// the value was not recorded. Headers are never recorded. The only recorded JWT claim is "sub".
type Request struct {
	Caller    string     // the caller's SPIFFE ID; empty if Plaintext is true
	Plaintext bool       // whether the request was sent without TLS
	Source    netip.Addr // the peer address seen by the proxy that enforces policy
	Pod       Pod        // the Kubernetes pod at Source; set only for plaintext calls
	Service   spec.Ref   // a workload, a Service, or an external service
	Port      string
	Host      string // a host name of Service, a gateway's public host, or the Host header if the mesh routes by address

	TCP          bool
	Method, Path string // as sent by the caller; the query string may be omitted
	Upgrade      string
	Truncated    bool // whether the path or another field was truncated in the record
	NotFound     bool // whether the application responded with the status 404 or the gRPC status UNIMPLEMENTED
	// Direct is true for an open connection that bypasses the proxy. It has no method or path, even on an HTTP port.
	Direct bool

	Provider, Subject string // from the request's verified JWT

	First, Last time.Time
	Count       uint64
	Sampled     bool // whether Count comes from a sample and is probably too low

	Verdict Verdict
	Grant   spec.Ref // the grant under which a mesh proxy allowed the request
	Foreign bool     // true if Verdict and Source were not recorded by the mesh proxy that enforces the policy

	// Dialed is the destination of a call that left the mesh or tried to. If it is set in a resolved Request, it selects
	// the service, and Service is only the service that the call selected when it was recorded.
	Dialed   policy.Dial
	Explicit bool // whether the application may have addressed the Dialed call to its proxy, which never passes such a call
}

// Pod describes a Kubernetes pod that called without TLS. The zero value means that no pod is known.
type Pod struct {
	Account spec.ServiceAccount // only the cluster is set if the address belongs to a node
	Joined  bool                // whether the pods of the account have joined the mesh since the call
	// StaysOutside is true if a restart would not move the pod's calls into the mesh.
	StaysOutside bool
}

// IsDial reports whether Dialed is set.
func (r Request) IsDial() bool { return r.Dialed != policy.Dial{} }

// Entry is a request as it appears in a log. The log may omit the caller and the service, or name them
// differently than the spec does.
type Entry struct {
	Request
	Hosts  []string // additional host names of the called service, most reliable first
	Number uint32   // the port number
	// FromProxy is true if the entry comes from the access log that a ztmesh proxy writes to stdout.
	FromProxy bool
	// Recorded is true if the entry comes from a decision record. StillOpen is true if that record describes streams or
	// connections that had not ended. See Streams.
	Recorded, StillOpen bool
	// OutsidePolicy is true if the record describes a refusal that no Grant can allow, so that it says nothing about a policy.
	OutsidePolicy bool

	upstreamPort uint32 // the port to which the logging proxy forwarded the request, or 0
	inbound      bool   // whether an Istio sidecar logged the request for its own pod
}

// FromRecord converts a decision record to an Entry.
func FromRecord(d *ztv1.DecisionRecord) Entry {
	r := Request{
		Caller: d.GetCaller(), Plaintext: d.GetPlaintext(), Port: d.GetPort(), Host: d.GetHost(),
		TCP: d.GetTcp(), Method: d.GetMethod(), Path: d.GetPath(), Upgrade: d.GetUpgrade(), Truncated: d.GetTruncated(),
		Provider: d.GetProvider(), Subject: d.GetSubject(), NotFound: d.GetNotFound(), Direct: d.GetDirect(),
		Count: max(d.GetCount(), 1), Sampled: d.GetSamplePercent() > 0 && d.GetSamplePercent() < 100, Verdict: Denied,
	}
	if r.Dialed = policy.DialOf(d.GetDialed()); r.IsDial() {
		r.Explicit = d.GetReason() == policy.ReasonDefault && !r.Direct
		if r.TCP = r.Dialed.Protocol != policy.HTTP; r.TCP {
			r.Method, r.Path = "", ""
		}
	}
	if r.Direct { // the record has placeholders for older clients
		r.Method, r.Path, r.Truncated = "", "", false
	}
	if d.GetStillOpen() {
		r.Count = 1 // this kind of record counts reports, not distinct connections or streams
	}
	r.Service, _ = spec.ParseRef(d.GetService(), "") // if the record has no service, the host identifies it
	if !d.GetByCaller() {
		r.Source = addressOf(d.GetSource())
	}
	if p := d.GetSourcePod(); p != nil {
		r.Pod = Pod{spec.ServiceAccount{Cluster: p.Cluster, Namespace: p.Namespace, Name: p.ServiceAccount}, p.Joined, p.StaysOutside}
	}
	if d.GetAllowed() {
		r.Verdict, r.Grant = Allowed, grantOf(d.GetReason())
	}
	if d.GetFirst() != nil {
		r.First, r.Last = d.GetFirst().AsTime(), d.GetFirst().AsTime()
	}
	if d.GetLast() != nil {
		r.Last = d.GetLast().AsTime()
	}
	return Entry{Request: r, Recorded: true, StillOpen: d.GetStillOpen(), OutsidePolicy: reason.OutsidePolicy(d.GetReason())}
}

// grantOf returns the grant that a verdict's reason names, or the zero Ref if the reason does not name a
// grant.
func grantOf(text string) spec.Ref {
	name := reason.Parse(text).NameIf(reason.Grant)
	if name == "" {
		return spec.Ref{}
	}
	ref, _ := spec.ParseRef(name, "")
	return ref
}

// addressOf returns the IP address in a string such as "10.0.0.1", "10.0.0.1:80", or "[::1]:80". It returns
// the zero Addr if s is invalid.
func addressOf(s string) netip.Addr {
	if withPort, err := netip.ParseAddrPort(s); err == nil {
		return withPort.Addr().Unmap()
	}
	a, _ := netip.ParseAddr(s)
	return a.Unmap()
}

// Span extends a time range to include the times of request r, and returns the new start and end. Zero times
// represent an empty range.
func Span(first, last time.Time, r Request) (time.Time, time.Time) {
	if !r.First.IsZero() && (first.IsZero() || r.First.Before(first)) {
		first = r.First
	}
	if r.Last.After(last) {
		last = r.Last
	}
	return first, last
}
