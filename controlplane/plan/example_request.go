package plan

import (
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
)

// Witness is an example request from a set, expressed as arguments to "ztctl can".
type Witness struct {
	Caller  string   `json:"caller,omitempty"` // empty for plaintext callers
	Request string   `json:"request"`          // "GET shop/orders:http /orders" or "GET https://shop.example/orders"
	Flags   []string `json:"flags,omitempty"`  // flags for "ztctl can", each followed by its value
	Notes   []string `json:"notes,omitempty"`  // properties of the request that "ztctl can" has no flag for
	Before  string   `json:"before"`           // the decision's reason before the change
	After   string   `json:"after"`
}

// newWitness converts the example request of a change to arguments for the "ztctl can" command. The index
// must be the spec that allows the request. The arguments include --at if the example's time differs from the
// now parameter, or if the change involves a time window. To always include --at, pass the zero time.
func newWitness(c policy.Change, ix *policy.Index, now time.Time) Witness {
	r := c.Witness
	w := Witness{Caller: callerName(ix, r.CallerID), Request: r.Text(), Before: c.Before.Reason, After: c.After.Reason}
	if c.Public != nil {
		w.Request = c.Public.Example.String()
	}
	flag := func(name string, values ...string) {
		for _, v := range values {
			if v != "" {
				w.Flags = append(w.Flags, name, v)
			}
		}
	}
	if r.Token.State == policy.TokenValid {
		u := ix.UserOf(r.Token)
		if u.Subject != "" {
			u.Provider += ":" + u.Subject
		}
		flag("--user", u.Provider)
		for _, name := range slices.Sorted(maps.Keys(u.Claims)) {
			for _, v := range u.Claims[name].Values {
				flag("--claim", name+"="+v)
			}
		}
		flag("--acr", u.Acr)
		flag("--amr", u.Amr...)
		if u.AuthTime != nil {
			flag("--auth-time", r.Time.Sub(u.AuthTime.AsTime()).Truncate(time.Second).String())
		}
	}
	for _, h := range r.Headers {
		flag("--header", h.Name+"="+h.Value)
	}
	if r.Source.IsValid() {
		flag("--source", r.Source.String())
	}
	if !r.Time.Equal(now) || names(c.Requests, policy.FieldWindow) {
		flag("--at", r.Time.UTC().Format(time.RFC3339Nano))
	}
	note := func(applies bool, text string) {
		if applies {
			w.Notes = append(w.Notes, text)
		}
	}
	note(r.Plaintext, "without TLS")
	note(c.Public == nil && names(c.Requests, policy.FieldHost), "for the host "+r.Authority)
	if c.Moved != nil {
		note(c.Moved.KubernetesService != "", "through the Kubernetes Service "+c.Moved.KubernetesService)
	}
	note(r.Token.State == policy.TokenInvalid, "with an invalid token")
	for _, name := range ix.ListedWords(r.Token) {
		w.Notes = append(w.Notes, "with the claim "+name+" as a list")
	}
	note(c.NeedsApproval(), "after an approval")
	// "ztctl can" treats a user as logged in at the gateway if it can.
	note(c.Public == nil && ix.AsLogin(r.CallerID, r.Token).Login != nil && (c.Before.Reason == policy.ReasonToken || c.After.Reason == policy.ReasonToken), "with a bearer token")
	note(r.Denied, "if the external authorizer denies it")
	return w
}

// names reports whether r has a clause that tests the given field.
func names(r policy.Requests, f policy.Field) bool {
	return slices.ContainsFunc(slices.Concat(r.Where, slices.Concat(r.Except...)), func(c policy.Clause) bool { return c.Field == f })
}
