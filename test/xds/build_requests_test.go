package xds_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// A proxy confirms a revision only after it has ACKed all of its resources, and Envoy requests a route configuration or an
// extension only if a listener refers to it. A single unused resource therefore stalls the proxy's receipts for good.

// TestEveryResourceIsReferenced checks the references between the resources of random proxies, without Envoy.
func TestEveryResourceIsReferenced(t *testing.T) {
	t.Parallel()
	rapidtest.Check(t, func(t *rapid.T) {
		ix := policy.New(specgen.TrustDomain, anySpec(t))
		refs := rapid.Permutation(ix.AllWorkloads(ix)).Draw(t, "proxies")
		for _, ref := range refs[:min(len(refs), 3)] {
			c, in := anyConfig(t, ix, ref), anyInstance(t, pick(t, "pod", "pod", "intercepting host", "host", "agentless"))
			r, err := buildServed(c, in)
			if err == nil {
				err = xdscheck.Consistent(r)
			}
			if err != nil {
				t.Fatalf("%v\n%+v\n%s", err, in, xdscheck.YAML(c))
			}
		}
	})
}

// TestEnvoyRequestsEveryResource checks that Envoy ACKs and activates a random configuration, and then random changes to it.
func TestEnvoyRequestsEveryResource(t *testing.T) {
	t.Parallel()
	for n, kind := range []string{"pod", "intercepting host", "host", "agentless", "gateway"} {
		t.Run(kind, func(t *testing.T) {
			histories := rapid.Custom(func(t *rapid.T) proxyHistory { return anyHistory(t, kind) })
			for round := range trial.Length(t, "ZT_PROXIES", 1, 10) {
				h := histories.Example(int(trial.Seed(t))<<24 + n<<20 + round<<10)
				t.Run(fmt.Sprint(round), func(t *testing.T) {
					p := startFleetProxy(t, h.instance)
					for _, c := range h.configs {
						p.converge(c)
					}
				})
			}
		})
	}
}

// buildServed returns the resources of a proxy, including those that the reconcile loop adds.
func buildServed(c *xds.Config, in xds.Instance) (*xds.Resources, error) {
	in.SecondAddress = c.SecondAddress(in.Features, "::1")
	r, err := xds.Build(c, in)
	if err != nil {
		return nil, err
	}
	if c.InterceptsPeers(in.Features) {
		r = r.WithPeers(xds.PeerList(nil))
	}
	return r.WithEndedLogins(xds.EndedLogins(c.Workload, nil)), nil
}

// proxyHistory holds the successive configurations of one proxy.
type proxyHistory struct {
	instance xds.Instance
	configs  []*xds.Config
}

// anyHistory returns a proxy that loses some of its policy and gets it back, while the Kubernetes Services keep changing.
func anyHistory(t *rapid.T, kind string) proxyHistory {
	docs := anySpec(t)
	ix := policy.New(specgen.TrustDomain, docs)
	refs := slices.DeleteFunc(ix.AllWorkloads(ix), func(ref spec.Ref) bool {
		return ix.IsGateway(ref) != (kind == "gateway") || !ix.IsGateway(ref) && ix.Destinations(ref) == nil
	})
	if len(refs) == 0 {
		t.Skip("the spec has no such proxy") // rapid draws another spec
	}
	if kind == "gateway" {
		kind = pick(t, "host", "pod", "agentless")
	}
	ref := pick(t, refs...)
	reduced := policy.New(specgen.TrustDomain, slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool {
		return slices.Contains([]string{spec.KindGrant, spec.KindBlock, spec.KindException, spec.KindEdgeRoute}, d.Kind) && pick(t, true, false)
	}))
	in := anyInstance(t, kind)
	in.InternalListeners = in.InternalListeners || ix.IsGateway(ref) // no release that has gateways lacks them
	return proxyHistory{in, []*xds.Config{anyConfig(t, ix, ref), anyConfig(t, reduced, ref), anyConfig(t, ix, ref)}}
}

func pick[T any](t *rapid.T, values ...T) T { return rapid.SampledFrom(values).Draw(t, "choice") }

// anySpec returns a valid spec in which some ports are open to all workloads, as they are after "ztctl onboard".
func anySpec(t *rapid.T) []*spec.Document {
	docs := specgen.Valid(t)
	var text []byte
	for _, d := range docs {
		for _, p := range d.GetWorkload().GetServes() {
			if pick(t, true, false) {
				text = fmt.Appendf(text, "---\n{apiVersion: %s, kind: Grant, metadata: {namespace: %s, name: to-%s-%s, labels: {%s: 'true'}}, "+
					"spec: {from: {anyWorkload: true}, to: {services: [%[3]s], ports: [%[4]s]}}}\n",
					spec.APIVersion, d.Ref().Namespace, d.Ref().Name, p.Name, spec.TemporaryLabel)
			}
		}
	}
	grants, problems := spec.Parse([]spec.File{{Name: "grants.yaml", Content: text}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return append(docs, grants...)
}

// podAddresses starts with the address of the proxy under test.
var podAddresses = []string{"127.0.0.2", "127.0.0.3", "127.0.0.4"}

// anyInstance returns a proxy of the given kind. Its agent may be from an earlier release, which lacks the newer features.
func anyInstance(t *rapid.T, kind string) xds.Instance {
	in := xds.Instance{ID: "i", Address: podAddresses[0], Egress: "127.0.0.1", Secrets: xds.FromAgent}
	host := capability.Explicit
	switch kind {
	case "pod":
		host = capability.Sidecar
	case "intercepting host":
		host = capability.Intercepting
	case "agentless":
		host, in.Secrets = capability.Agentless, xds.FromADS
	}
	var f capability.Set
	if in.Secrets == xds.FromAgent {
		f = capability.Of(capability.Release5dc71841, host, capability.Always) // includes Pod and Intercepts, which define the kind
	}
	for _, c := range capability.Table[:pick(t, len(capability.Table), rapid.IntRange(0, len(capability.Table)).Draw(t, "features"))] {
		*c.Field(&f) = c.On&host != 0 && (c.When == capability.Always || pick(t, c.When == capability.ByDefault, true, false))
	}
	in.Features = xds.Features(f)
	return in
}

// anyConfig compiles a workload as the reconcile loop does, with a random state.
func anyConfig(t *rapid.T, ix *policy.Index, ref spec.Ref) *xds.Config {
	c, err := compile.Workload(ix, nil, ref)
	if err != nil {
		t.Fatal(err)
	}
	numbers := map[string]uint32{}
	for i := range c.Destinations {
		d := &c.Destinations[i]
		if numbers[d.Service] == 0 {
			numbers[d.Service] = uint32(len(numbers) + 1)
		}
		d.Number = numbers[d.Service]
	}
	if in := c.Ingress(); in != nil {
		ready := map[string]bool{}
		for _, certificate := range in.Certificates {
			ready[certificate.Name] = pick(t, true, false)
		}
		for i := range in.Certificates {
			in.Certificates[i].Ready = ready[in.Certificates[i].Name]
		}
		in.ACMEThumbprint = pick(t, "", "thumbprint")
	}
	for i := range c.Inbound {
		if in := &c.Inbound[i]; len(in.Plaintext) > 0 && pick(t, true, false) {
			in.Plaintext[0].CIDRs = []string{"::/0"} // makes a dual-stack pod listen at its second address
		}
	}
	c.LoginKeys = pick(t, specgen.JWKS("login"), "")
	compile.AddPermits(c, ix, time.Now())
	var services []*logv1.KubernetesService
	for n := range rapid.IntRange(1, 5).Draw(t, "services") {
		w, _ := ix.Workload(pick(t, ref, pick(t, ix.AllWorkloads(ix)...)))
		services = append(services, anyService(t, w, n+1))
	}
	compile.AddKubernetes(c, "main", slices.Values(services))
	compile.AddExposedPorts(c, ix, "main", &logv1.KubernetesNodes{
		Addresses: []string{"127.88.0.1", "fd88::1"}, SecondAddresses: []*logv1.SecondNodeAddress{{Address: "fd88::1", Primary: "127.88.0.1"}},
	}, slices.Values(services))
	compile.AddCollector(c, "main", compile.CollectorServices(ix.Tracing(), slices.Values(services)))
	return c
}

// anyService returns the nth Kubernetes Service of a cluster, which selects the pods of a workload.
func anyService(t *rapid.T, w *policy.Workload, n int) *logv1.KubernetesService {
	backend := &logv1.KubernetesBackend{Workload: w.Ref.String()}
	s := &logv1.KubernetesService{
		Cluster: "main", Domain: "cluster.local", Namespace: w.Ref.Namespace, Name: fmt.Sprint("s", n), Backends: []*logv1.KubernetesBackend{backend},
	}
	pods := pick(t, podAddresses[:1], podAddresses, podAddresses[1:], nil)
	if headless := pick(t, true, false); headless {
		backend.Addresses = pods
		return s
	}
	s.Address, s.ClientAffinity, s.Service = fmt.Sprint("127.96.0.", n), pick(t, false, true), pick(t, "", "", backend.Workload)
	s.SecondAddress, s.NodeLocal, s.LocalNodePorts = pick(t, "", fmt.Sprint("fd96::", n)), pick(t, false, true), pick(t, false, true)
	for _, address := range pick(t, nil, []string{"192.0.2.1", "2001:db8::1"}, podAddresses[:1]) {
		s.ExternalAddresses = append(s.ExternalAddresses, &logv1.KubernetesAddress{
			Address: address, Assigned: pick(t, true, false), SourceRanges: pick(t, nil, []string{"127.0.0.0/8", "fd00::/64"}),
		})
	}
	for i, p := range w.Ports {
		port := &logv1.KubernetesPort{Port: pick(t, p.Number, uint32(20+i)), Target: p.Number, Tcp: p.Protocol == policy.TCP}
		port.NodePort = pick(t, 0, uint32(30000+10*n+i))
		for _, address := range pick(t, nil, pods) {
			port.Endpoints = append(port.Endpoints, &logv1.KubernetesEndpoint{
				Address: address, Target: pick(t, w.Ports...).Number, Workload: backend.Workload, NoSidecar: pick(t, true, false),
			})
		}
		s.Ports = append(s.Ports, port)
	}
	return s
}
