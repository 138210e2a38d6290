package xds

import (
	"slices"
	"strings"
)

// Target is an external service to which a gateway connects its clients. An HTTP service has exactly one exact host, and
// no service has PortRanges.
type Target struct {
	Egress `yaml:",inline"` // without rules, Blocks and Gateway
	// Access is the port that the service's own proxy would serve for this gateway. Its Name is the result of TargetPort.
	Access Inbound `yaml:"access"`
	// Providers and StripHeaders replace the fields of the Config for that port. Config.Providers lists these providers too.
	Providers    []Provider `yaml:"providers,omitempty"`
	StripHeaders []string   `yaml:"strip,omitempty"`
	// Issuers lists the issuers whose JWTs never reach the service, whether or not they are valid. It is unused for TCP.
	Issuers []string `yaml:"issuers,omitempty"`
	// Excluded is like ForwardedService.Excluded.
	Excluded []Egress `yaml:"excluded,omitempty"`

	retryBudget uint32 // see Destination.RetryBudget
}

const targetPortSuffix = "/target"

// TargetPort returns the name under which a gateway's resources, logs and counts refer to a Target.
func TargetPort(service string) string { return service + targetPortSuffix }

// TargetOfPort is the inverse of TargetPort. It returns false for the name of any other port.
func TargetOfPort(port string) (service string, ok bool) {
	service, ok = strings.CutSuffix(port, targetPortSuffix)
	return service, ok && isRef(service)
}

// Targets returns the external services to which the proxies connect their clients as an edge gateway.
func (c *Config) Targets() []Target {
	if in := c.Ingress(); in != nil {
		return in.Targets
	}
	return nil
}

// The common method returns a copy of c with only the settings that all parts may read.
func (c *Config) common() Config {
	common := *c
	common.Inbound, common.Destinations, common.TCPCalls, common.Egress, common.UngrantedEgress = nil, nil, nil, nil, nil
	common.Gateway, common.Kubernetes, common.InstanceCA, common.Withheld = nil, Kubernetes{}, nil, nil
	return common
}

// asCallee returns the configuration that a Target's own proxy would have, given the settings that all parts share.
func (t *Target) asCallee(common Config) *Config {
	common.Inbound, common.Providers, common.StripHeaders = []Inbound{t.Access}, t.Providers, t.StripHeaders
	common.ByAddress = true // the port accepts any host, because the gateway's routes have selected it
	return &common
}

func canonicalTargets(targets []Target) []Target {
	out := sortedBy(targets, func(a, b Target) int { return strings.Compare(a.Service, b.Service) })
	for i := range out {
		t := &out[i]
		c := t.asCallee(Config{Egress: []Egress{t.Egress}}).canonical()
		t.Egress, t.Access, t.Providers, t.StripHeaders = c.Egress[0], c.Inbound[0], c.Providers, c.StripHeaders
		t.Issuers, t.Excluded = sortedSet(t.Issuers), canonicalEgress(t.Excluded)
	}
	return out
}

func (v *validation) targets(c *Config) {
	targets := c.Targets()
	v.distinct(len(targets), func(i int) string { return targets[i].Service })
	for i := range targets {
		t := &targets[i]
		own := newValidation(t.asCallee(c.common()))
		own.egress(&Config{Egress: []Egress{t.Egress}})
		own.providers(t.Providers)
		own.location = location{"target", t.Service, ""}
		own.check(t.Access.Name == TargetPort(t.Service) && t.Access.Protocol == t.Protocol, "the port must have the service's name and protocol")
		own.check(t.Gateway == nil && !t.hasPortRanges(), "a target supports neither an egress gateway nor port ranges")
		own.check(t.Protocol == TCP || len(t.Hosts) == 1 && !isWildcard(t.Hosts[0]), "an HTTP target needs exactly one exact host")
		own.check(!slices.ContainsFunc(t.Providers, func(p Provider) bool { return p.KeepToken || !v.providerNames[p.Name] }),
			"each provider must be one of the gateway's, and must not forward its tokens")
		own.policy(&t.Access)
		v.errs = append(v.errs, own.errs...)
	}
}
