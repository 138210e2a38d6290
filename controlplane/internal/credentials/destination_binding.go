package credentials

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// KeptValues is the feature that lets a change suspend a value, and keeps a replaced one. Without it, both are erased.
const KeptValues = state.Format7Fields

// EncodeBinding returns a binding in the form that is stored with a value.
func EncodeBinding(b policy.Binding) []byte {
	encoded, err := json.Marshal(b)
	if err != nil {
		panic(err) // unreachable: a Binding has only strings, numbers and Booleans
	}
	return encoded
}

// decodeBinding returns the zero Binding, which fits no spec, if the stored one is unreadable.
func decodeBinding(stored []byte) (b policy.Binding) {
	if json.Unmarshal(stored, &b) != nil {
		return policy.Binding{}
	}
	return b
}

// CompleteBinding returns the binding of a value, given the current Binding of its Credential. A server of release
// 624cc9fd stored no use. Such a value is bound to the current one, because a change to the use stores this result first.
func CompleteBinding(v *logv1.CredentialValue, current policy.Binding) []byte {
	bound := decodeBinding(v.GetBinding())
	if bound.Type != current.Type || !bound.Use.IsZero() || current.Use.IsZero() {
		return v.GetBinding()
	}
	bound.Use = current.Use
	return EncodeBinding(bound)
}

// A Fit describes where a spec may send a stored value. The zero Fit imposes no limit.
type Fit struct {
	Bound policy.Binding // the settings for which the value was set
	// Reason is the first way in which the spec exceeds those settings, such as "the token URL changes".
	Reason string
	// Suspended is true if the value is sent nowhere.
	Suspended bool
	// Unbound lists the hosts that do not get a value that is not suspended, sorted.
	Unbound []string
}

// FitOf compares the value of a Credential with a spec. The result is zero if there is no value.
func FitOf(st *state.State, ix *policy.Index, credential spec.Ref) Fit {
	v := st.CredentialValue(credential.String())
	if v.GetVersion() == 0 {
		return Fit{}
	}
	next, _ := ix.Binding(credential)
	return Compare(v.GetBinding(), next)
}

// Compare compares a stored binding with that of a spec, which is zero if the spec lacks the Credential.
func Compare(stored []byte, next policy.Binding) Fit {
	f := Fit{Bound: decodeBinding(stored), Suspended: true}
	switch {
	case next.Type == "":
		f.Reason = "the Credential is deleted"
	case f.Bound.Type == "":
		f.Reason = "the stored destinations are unreadable"
	case f.Bound.ExceededBy(next) == "":
		f.Suspended = false
	default:
		if f.Reason = f.Bound.ExceededBy(withoutDestinations(next)); f.Reason == "" {
			f.Reason = f.Bound.ExceededBy(next)
			f.compareHosts(next)
		}
	}
	return f
}

// withoutDestinations returns the settings of a binding that apply to all of its hosts.
func withoutDestinations(b policy.Binding) policy.Binding {
	// The host "*" stays, because it marks a derived Credential.
	b.Hosts, b.Routes = slices.DeleteFunc(slices.Clone(b.Hosts), func(host string) bool { return host != hostpattern.Any }), nil
	return b
}

// compareHosts lifts the suspension if a destination of next is still bound.
func (f *Fit) compareHosts(next policy.Binding) {
	var unbound []string
	for _, host := range next.Hosts {
		covered := spec.HostsCover(f.Bound.Hosts, host)
		if !covered {
			unbound = append(unbound, host)
		}
		if next.Routes == nil && (covered || slices.ContainsFunc(f.Bound.Hosts, func(b string) bool { return spec.HostCovers(host, b) })) {
			f.Suspended = false
		}
	}
	for _, r := range next.Routes {
		for _, host := range r.Hosts {
			if f.coversRoute(next, r, host) {
				f.Suspended = false
			} else {
				unbound = append(unbound, host)
			}
		}
	}
	if !f.Suspended {
		f.Unbound = slices.Compact(slices.Sorted(slices.Values(unbound)))
	}
}

// coversRoute reports whether the value is bound to one host of a route of next.
func (f *Fit) coversRoute(next policy.Binding, r policy.BoundRoute, host string) bool {
	next, r.Hosts = withoutDestinations(next), []string{host}
	next.Routes = []policy.BoundRoute{r}
	return f.Bound.ExceededBy(next) == ""
}

// UnboundCalls returns the elements of Fit.Unbound that a service or the forward proxy uses.
func UnboundCalls(st *state.State, ix *policy.Index, credential spec.Ref) []string {
	b, _ := ix.Binding(credential)
	return slices.DeleteFunc(FitOf(st, ix, credential).Unbound, func(host string) bool {
		return !slices.ContainsFunc(b.Routes, func(r policy.BoundRoute) bool { return slices.Contains(r.Hosts, host) })
	})
}

// UseExceeded returns the reason why a stored value must not be sent as the Credential now demands, or "" if there is none.
// The record may be nil. See CompleteBinding for a value without a stored use.
func UseExceeded(v *logv1.CredentialValue, c *policy.Credential) string {
	bound := decodeBinding(v.GetBinding())
	if v.GetVersion() == 0 || c.Use().IsZero() || bound.Use.IsZero() {
		return ""
	}
	return bound.Use.ExceededBy(c.Use())
}

// Usable returns the stored value of a Credential, or nil if the value is missing or suspended. The value may be bound to
// only some hosts, so a caller that sends it must also consult Sends or FitOf.
func Usable(st *state.State, ix *policy.Index, credential spec.Ref) *logv1.CredentialValue {
	if v := st.CredentialValue(credential.String()); v.GetVersion() > 0 && !FitOf(st, ix, credential).Suspended {
		return v
	}
	return nil
}

// Sends reports whether a proxy may get a Credential's value under the token of one of its needs. If several hosts or
// services share the token, the value must be bound to all of them.
func Sends(st *state.State, ix *policy.Index, need policy.CredentialUse) (sends bool) {
	f := FitOf(st, ix, need.Credential)
	if f.Suspended || f.Reason == "" {
		return !f.Suspended && st.CredentialValue(need.Credential.String()).GetVersion() > 0
	}
	next, _ := ix.Binding(need.Credential)
	services := ix.CredentialServices(need.Credential)
	for i, r := range next.Routes { // the routes of the services come first
		use, _ := ix.ForwardProxyCredential()
		if i < len(services) && next.Type == spec.CredentialClientCertificate {
			use, _ = ix.ClientCertificateUse(services[i])
		} else if i < len(services) {
			use, _ = ix.CredentialUse(services[i])
		}
		for _, host := range r.Hosts {
			if need.Token != valuebinding.ForHost(use.Token, host) && need.Token != valuebinding.Whole(use.Token) {
				continue
			}
			if sends = f.coversRoute(next, r, host); !sends {
				return false
			}
		}
	}
	return sends
}

// Checks returns one check for each Credential that a change deletes or whose binding it changes, sorted. The change
// turns the documents of st, which are indexed in old, into next. A binding depends only on the documents of one
// namespace, so only the changed namespaces are examined. The keep parameter says whether all servers support KeptValues.
func Checks(st *state.State, old, next *policy.Index, namespaces map[string]bool, keep bool) (out []*logv1.CredentialCheck) {
	for _, namespace := range slices.Sorted(maps.Keys(namespaces)) {
		for d := range st.Documents(spec.KindCredential, namespace) {
			ref := spec.Ref{Namespace: namespace, Name: d.Key.Name}
			before, _ := old.Binding(ref)
			after, exists := next.Binding(ref)
			if exists && after.Token() == before.Token() {
				continue
			}
			v := st.CredentialValue(ref.String())
			check := &logv1.CredentialCheck{Credential: ref.String(), BindingHash: state.BindingHash(v)}
			if out = append(out, check); v.GetVersion() == 0 {
				continue
			}
			binding := CompleteBinding(v, before)
			switch f := Compare(binding, after); {
			case !keep || !exists:
				check.Erase = f.Reason
			case f.Reason != "" || !slices.Equal(binding, v.GetBinding()):
				check.Binding, check.Suspend = binding, f.Suspended && !Compare(binding, before).Suspended
				// Adding a source replaces the value that was set by hand, so undoing that edit must bring the value back.
				check.Undo = f.Bound.Source != spec.SourceSet && after.Source == spec.SourceSet && !Compare(v.GetPrevious().GetBinding(), after).Suspended
			}
		}
	}
	return out
}

// DerivedHint explains how to provide the value of a derived Credential.
func DerivedHint(c *policy.Credential) string {
	return fmt.Sprintf("store a current certificate in the Secret that the Gateway's listener references; \"kubectl describe gateways -n %s\" shows any problem with the reference", c.Ref.Namespace)
}

// Missing explains why a Credential has no usable value, or none for some hosts, and how to provide one. Both results are
// empty if the Credential has a value for all of its destinations.
func Missing(st *state.State, ix *policy.Index, c *policy.Credential) (problem, hint string) {
	hint = provideHint(c)
	switch v, f := st.CredentialValue(c.Ref.String()), FitOf(st, ix, c.Ref); {
	case f.Reason != "":
		problem = "the value is suspended"
		if !f.Suspended {
			problem = "the value is not sent to " + phrase.List(f.Unbound, 5)
		}
		if next, _ := ix.Binding(c.Ref); c.Source.Kind == spec.SourceSet && Compare(v.GetPrevious().GetBinding(), next).Reason == "" {
			hint = fmt.Sprintf("run \"ztctl credential undo %s\" to restore the previous value, which was set for these settings, or %s", c.Ref, hint)
		}
		return problem + ", because it was set for other settings (" + f.Reason + ")", "undo the change to the spec, or " + hint
	case v.GetVersion() > 0:
		return "", ""
	case v.GetErased() != "":
		return fmt.Sprintf("a change by %s at %s erased the value (%s)", v.GetSetBy(), v.GetSetAt().AsTime().UTC().Format(time.RFC3339), v.GetErased()), hint
	case c.Source.Kind == spec.SourceSet:
		return "no value is set", hint
	}
	return "no value has been read from " + c.Source.String(), hint
}

// provideHint explains how a Credential gets a value for its current settings.
func provideHint(c *policy.Credential) string {
	switch {
	case c.Derived:
		return DerivedHint(c)
	case c.Source.Kind != spec.SourceSet:
		return "check that " + c.Source.String() + " exists and authorizes the Credential's hosts and settings"
	case spec.IsKeyPairCredential(c.Type):
		return fmt.Sprintf("run \"ztctl credential set %s --cert FILE --key FILE\"", c.Ref)
	}
	return fmt.Sprintf("run \"ztctl credential set %s\"", c.Ref)
}
