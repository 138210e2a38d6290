package credentials

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// EncodeBinding returns a binding in the form that is stored with a value.
func EncodeBinding(b policy.Binding) []byte {
	encoded, err := json.Marshal(b)
	if err != nil {
		panic(err) // unreachable: a Binding has only strings, numbers and Booleans
	}
	return encoded
}

// exceeded returns the reason why a stored value must not be used under a spec, or "" if it may be used.
func exceeded(v *logv1.CredentialValue, ix *policy.Index, credential spec.Ref) string {
	return exceededAfter(v, policy.BoundUse{}, ix, credential)
}

// exceededAfter is like exceeded. If an older server stored the value, it counts as bound to the given use.
func exceededAfter(v *logv1.CredentialValue, before policy.BoundUse, ix *policy.Index, credential spec.Ref) string {
	next, exists := ix.Binding(credential)
	var bound policy.Binding
	switch {
	case !exists:
		return "the Credential is deleted"
	case json.Unmarshal(v.GetBinding(), &bound) != nil:
		return "the stored destinations are unreadable"
	case bound.Use.IsZero():
		bound.Use = before
	}
	return bound.ExceededBy(next)
}

// UseExceeded returns the reason why a stored value must not be sent as the Credential now demands, or "" if there is none.
// Only an older leader accepts such a change without erasing the value. The record may be nil.
//
// A value that an older server stored has no use of its own, and is never rewritten. It is still bound to its Credential's
// settings, because Checks erases it when they change.
func UseExceeded(v *logv1.CredentialValue, c *policy.Credential) string {
	var bound policy.Binding
	if v.GetVersion() == 0 || c.Use().IsZero() || json.Unmarshal(v.GetBinding(), &bound) != nil || bound.Use.IsZero() {
		return ""
	}
	return bound.Use.ExceededBy(c.Use())
}

// Usable returns the stored value of a Credential, or nil if the spec has no value that it may use. A change that
// exceeds a value's binding erases the value, so checking the binding again here is only a second line of defense.
func Usable(st *state.State, ix *policy.Index, credential spec.Ref) *logv1.CredentialValue {
	if v := st.CredentialValue(credential.String()); v.GetVersion() > 0 && exceeded(v, ix, credential) == "" {
		return v
	}
	return nil
}

// Checks returns one check for each Credential that a change deletes or whose binding it changes, sorted. The change
// turns the documents of st, which are indexed in old, into next. A binding depends only on the documents of one
// namespace, so only the changed namespaces are examined.
func Checks(st *state.State, old, next *policy.Index, namespaces map[string]bool) (out []*logv1.CredentialCheck) {
	for _, namespace := range slices.Sorted(maps.Keys(namespaces)) {
		for d := range st.Documents(spec.KindCredential, namespace) {
			ref := spec.Ref{Namespace: namespace, Name: d.Key.Name}
			before, _ := old.Binding(ref)
			if after, exists := next.Binding(ref); exists && after.Token() == before.Token() {
				continue
			}
			v := st.CredentialValue(ref.String())
			check := &logv1.CredentialCheck{Credential: ref.String(), BindingHash: state.BindingHash(v)}
			if v.GetVersion() > 0 {
				check.Erase = exceededAfter(v, before.Use, next, ref)
			}
			out = append(out, check)
		}
	}
	return out
}

// DerivedHint explains how to provide the value of a derived Credential.
func DerivedHint(c *policy.Credential) string {
	return fmt.Sprintf("store a current certificate in the Secret that the Gateway's listener references; \"kubectl describe gateways -n %s\" shows any problem with the reference", c.Ref.Namespace)
}

// Missing explains why a Credential has no usable value, and how to provide one. Both results are empty if the
// Credential has a usable value.
func Missing(st *state.State, ix *policy.Index, c *policy.Credential) (problem, hint string) {
	if Usable(st, ix, c.Ref) != nil {
		return "", ""
	}
	switch v := st.CredentialValue(c.Ref.String()); {
	case v.GetErased() != "":
		problem = fmt.Sprintf("a change by %s at %s erased the value (%s)", v.GetSetBy(), v.GetSetAt().AsTime().UTC().Format(time.RFC3339), v.GetErased())
	case v != nil:
		problem = "the value was set for other settings (" + exceeded(v, ix, c.Ref) + ")"
	case c.Source.Kind == spec.SourceSet:
		problem = "no value is set"
	default:
		problem = "no value has been read from " + c.Source.String()
	}
	if c.Derived {
		return problem, DerivedHint(c)
	}
	if c.Source.Kind != spec.SourceSet {
		return problem, "check that " + c.Source.String() + " exists and authorizes the Credential's hosts and settings"
	}
	if spec.IsKeyPairCredential(c.Type) {
		return problem, fmt.Sprintf("run \"ztctl credential set %s --cert FILE --key FILE\"", c.Ref)
	}
	return problem, fmt.Sprintf("run \"ztctl credential set %s\"", c.Ref)
}
