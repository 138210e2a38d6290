package importer_test

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/importer"
)

type consulConfig struct {
	Kind, Name, Namespace, Partition string
	Destination                      *struct{ Name, Namespace string }
	Protocol, Issuer                 string
	Audiences                        []string
	Config                           struct{ Protocol string }
	JWT                              *consulJWT
	Sources                          []consulSource
}

type consulSource struct {
	Name, Namespace, Partition, Peer, SamenessGroup, Action string
	Permissions                                             []consulPermission
}

type consulPermission struct {
	Action string
	JWT    *consulJWT
	HTTP   struct {
		PathExact, PathPrefix, PathRegex string
		Methods                          []string
		Header                           []struct {
			Name, Exact, Prefix, Suffix, Contains, Regex string
			Present, Invert, IgnoreCase                  bool
		}
	}
}

type consulJWT struct {
	Providers []struct {
		Name         string
		VerifyClaims []struct {
			Path  []string
			Value string
		}
	}
}

// consulOriginal is the test oracle for Consul. It models the default partition of a datacenter that is not
// in any sameness group.
type consulOriginal struct {
	*world
	entries    []consulConfig
	namespaces bool
	fallback   verdict
}

func readConsul(t *testing.T, w *world, options importer.Options) original {
	o := &consulOriginal{world: w, fallback: verdict(count(options.DefaultAllow))}
	for _, object := range w.objects {
		e := consulConfig{Kind: object.Kind}
		if strings.HasPrefix(object.APIVersion, "consul") {
			convert(t, object.raw["spec"], &e)
			if e.Name = object.Metadata.Name; e.Destination != nil {
				e.Name, e.Namespace = e.Destination.Name, e.Destination.Namespace
			}
		} else if object.APIVersion == "" {
			convert(t, object.raw, &e)
		}
		o.namespaces = o.namespaces || cmp.Or(e.Namespace, "default") != "default" ||
			slices.ContainsFunc(e.Sources, func(s consulSource) bool { return cmp.Or(s.Namespace, "default") != "default" })
		e.Kind, e.Namespace = strings.ToLower(strings.ReplaceAll(e.Kind, "-", "")), cmp.Or(e.Namespace, object.Metadata.Namespace)
		if cmp.Or(e.Partition, "default") == "default" {
			o.entries = append(o.entries, e)
		}
	}
	return o
}

// exactness returns how many of namespace and name match the pod without a wildcard, or -1 if they do not
// match the pod.
func (o *consulOriginal) exactness(namespace, name string, p *pod, workload string) int {
	service := workload
	for _, s := range slices.Backward(o.services) {
		if s.selects(p) {
			service = s.Name
		}
	}
	if o.namespaces && namespace != "*" && namespace != p.namespace || name != "*" && name != cmp.Or(p.annotations["consul.hashicorp.com/connect-service"], service) {
		return -1
	}
	return count(namespace != "*") + count(name != "*")
}

func (o *consulOriginal) decide(c call) verdict {
	var (
		best           *consulSource
		precedence     = -1
		tokens, needed *consulJWT
		own, global    string
	)
	for _, e := range o.entries {
		to := o.exactness(e.Namespace, e.Name, c.to, c.callee.Name)
		switch {
		case e.Kind == "proxydefaults":
			global = e.Config.Protocol
		case e.Kind == "servicedefaults" && to == 2:
			own = e.Protocol
		case e.Kind == "serviceintentions" && to == 2:
			needed = e.JWT
		}
		for _, s := range e.Sources {
			from := o.exactness(cmp.Or(s.Namespace, strings.Replace(e.Namespace, "*", "default", 1)), s.Name, c.from, c.caller.Name)
			if s.Peer+s.SamenessGroup == "" && cmp.Or(s.Partition, "default") == "default" && to >= 0 && from >= 0 && 3*to+from > precedence {
				best, precedence, tokens = &s, 3*to+from, e.JWT
			}
		}
	}
	switch {
	case !o.hasToken(c, tokens) || !o.hasToken(c, needed):
		return denied
	case best == nil:
		return o.fallback
	case best.Permissions == nil:
		return allowed * verdict(count(best.Action == "allow"))
	case cmp.Or(own, global) == "tcp":
		return denied
	}
	for _, p := range best.Permissions {
		if p.matches(c) && o.hasToken(c, p.JWT) {
			return allowed * verdict(count(p.Action == "allow"))
		}
	}
	return o.fallback
}

func (o *consulOriginal) hasToken(c call, required *consulJWT) bool {
	if required == nil {
		return true
	}
	for _, p := range required.Providers {
		valid := c.token != nil && !c.token.forged && slices.ContainsFunc(o.entries, func(e consulConfig) bool {
			return e.Kind == "jwtprovider" && e.Name == p.Name && c.token.claims["iss"] == e.Issuer && (e.Audiences == nil || c.token.isFor(e.Audiences))
		})
		for _, claim := range p.VerifyClaims {
			var v any
			if valid {
				v = c.token.claims
			}
			for _, name := range claim.Path {
				object, _ := v.(map[string]any)
				v = object[name]
			}
			valid = v == claim.Value
		}
		if valid {
			return true
		}
	}
	return false
}

func matchesWhole(expression, s string) bool {
	ok, err := regexp.MatchString("^(?:"+expression+")$", s)
	return ok && err == nil
}

func (p consulPermission) matches(c call) bool {
	path, http := normalized(c.path), p.HTTP
	if http.PathExact != "" && path != http.PathExact || !strings.HasPrefix(path, http.PathPrefix) || http.PathRegex != "" && !matchesWhole(http.PathRegex, path) ||
		http.Methods != nil && !slices.ContainsFunc(http.Methods, func(m string) bool { return strings.ToUpper(m) == c.method }) {
		return false
	}
	for _, h := range http.Header {
		value, there := c.headers[strings.ToLower(h.Name)]
		if h.IgnoreCase {
			value, h.Exact, h.Prefix = strings.ToLower(value), strings.ToLower(h.Exact), strings.ToLower(h.Prefix)
			h.Suffix, h.Contains = strings.ToLower(h.Suffix), strings.ToLower(h.Contains)
		}
		matches := there && (h.Exact == "" || value == h.Exact) && strings.HasPrefix(value, h.Prefix) && strings.HasSuffix(value, h.Suffix) &&
			strings.Contains(value, h.Contains) && (h.Regex == "" || matchesWhole(h.Regex, value))
		if matches == h.Invert || !there && !h.Present { // in Envoy, a value match never matches an absent header
			return false
		}
	}
	return true
}
