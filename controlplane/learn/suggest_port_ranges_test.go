package learn_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// TestRangeProposals checks that a suggestion allows exactly the recorded ports, and that following its proposal results
// in a valid spec that allows the next port too.
func TestRangeProposals(t *testing.T) {
	const grant = "Grant shop/g {from: {workloads: [app]}, to: {services: [ftp]}}"
	many := []int{21}
	for port := 40001; len(many) < 100; port += 7 {
		many = append(many, port)
	}
	for _, c := range []struct {
		name, server, existing string
		ports                  []int
		want                   string // the start of the Service's name, and its ranges
		next                   int
	}{
		{"FTP", "ftp.example", "", []int{21, 50042, 50097}, "shop/ftp-example 50000-50999", 50043},
		{"by address", "192.0.2.7", "", []int{2121, 30007, 30555, 31200}, "shop/ip-192-0-2-7 30000-31999", 30008},
		{"many ports", "ftp.example", "", many, "shop/ftp-example-21 40000-40999", 40002},
		{"control port declared", "ftp.example", "port: 21", []int{2000}, "shop/ftp 2000-2999", 2001},
		{"range too narrow", "ftp.example", "port: 21, portRanges: [50000-50100]", []int{50050, 65001}, "shop/ftp 50000-50100,65000-65535", 65535},
		{"range sufficient", "ftp.example", "port: 21, portRanges: [50000-50100]", []int{21, 50000, 50100}, "", 50101},
		{"fixed ports", "db.example", "", []int{5432, 6432, 9093, 27017, 27018, 27019}, "", 27020},
	} {
		t.Run(c.name, func(t *testing.T) {
			var documents, calls []string
			if c.existing != "" {
				documents = []string{"Service shop/ftp {external: {hosts: [ftp.example], tls: {passthrough: true}, " + c.existing + "}}", grant}
			}
			call := func(port int) string { return fmt.Sprintf("app tcp %s:%d", c.server, port) }
			for _, port := range c.ports {
				calls = append(calls, call(port))
			}
			s := suggestFor(outbound(t, refusing, documents...), learn.Options{Denied: true}, traffic.Denied, calls...)
			check := func(j *learn.Judge, allowsNext bool) {
				t.Helper()
				for _, call := range calls {
					if d := decideDial(j, call); !d.Allowed {
						t.Errorf("%s: got %s, want the recorded call to be allowed", call, d.Reason)
					}
				}
				if got := decideDial(j, call(c.next)).Allowed; got != allowsNext {
					t.Errorf("%s: allowed = %t, want %t", call(c.next), got, allowsNext)
				}
			}
			check(s.After, false)
			proposals := s.RangeProposals()
			if c.want == "" {
				if proposals != nil || c.existing != "" && len(s.Changes)+len(s.Skipped) > 0 {
					t.Errorf("got the proposals %v, %d changes and the warnings %v, want none", proposals, len(s.Changes), s.Skipped)
				}
				return
			}
			if len(proposals) != 1 {
				t.Fatalf("got the proposals %v, want one", proposals)
			}
			p := proposals[0]
			service, ranges, _ := strings.Cut(c.want, " ")
			if !strings.HasPrefix(p.Service, service) || strings.Join(p.PortRanges, ",") != ranges {
				t.Errorf("got %+v, want %s", p, c.want)
			}
			followed := follow(s.After, p)
			if problems := spec.Check(followed.Documents(), ""); len(problems) > 0 {
				t.Fatalf("following %q makes the spec invalid: %v", p, problems)
			}
			check(followed, true)
		})
	}
}

// follow changes a spec as a proposal says.
func follow(j *learn.Judge, p learn.RangeProposal) *learn.Judge {
	var puts []*spec.Document
	var deletes []spec.Key
	_, name, _ := strings.Cut(p.Service, "/")
	for _, old := range j.Documents() {
		d := &spec.Document{Document: proto.CloneOf(old.Document)}
		switch services := d.GetGrant().GetTo().GetServices(); {
		case len(services) == 1 && slices.Contains(p.Replaces, "shop/"+services[0]):
			services[0], puts = name, append(puts, d)
		case d.GetService() == nil:
		case d.Ref().String() == p.Service:
			d.GetService().GetExternal().PortRanges, puts = p.PortRanges, append(puts, d)
		case slices.Contains(p.Replaces, d.Ref().String()):
			deletes = append(deletes, d.Key())
		}
	}
	return j.With(puts, deletes)
}
