package direct

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// groupKey identifies the connections that the spec cannot tell apart.
type groupKey struct {
	Outbound bool       `json:"outbound,omitempty"`
	Peer     netip.Addr `json:"peer"`
	Port     uint16     `json:"port"`            // the port that the caller dialed
	Source   netip.Addr `json:"source,omitzero"` // the local address
	OnHost   bool       `json:"onHost,omitempty"`
	Passed   bool       `json:"passed,omitempty"` // Envoy passed the connections through
	// PassedAs and Host are the protocol and the name of passed connections.
	PassedAs string `json:"passedAs,omitempty"`
	Host     string `json:"host,omitempty"`
}

func keyOf(c connection) groupKey {
	k := groupKey{Outbound: c.outbound, Peer: c.Peer.Addr(), Port: c.port, OnHost: c.onHost, Passed: c.envoy.IsValid(), PassedAs: c.passedAs, Host: c.host}
	if !c.Forwarded {
		k.Source = c.Local.Addr()
	}
	return k
}

// A group holds open connections that get the same verdict. Its exported fields survive a restart of the agent.
type group struct {
	groupKey
	// Name is the name that the application had resolved to Peer when the agent first knew one.
	Name string `json:"name,omitempty"`
	// Kept is true if the last verdict let the connections stay open although they bypass the proxy. Until is when that
	// verdict expires, or zero if it does not.
	Kept  bool      `json:"kept,omitempty"`
	Until time.Time `json:"until,omitzero"`
	// Tolerance is set if the connections predate an upgrade, and the spec has not allowed them since.
	Tolerance *tolerance `json:"tolerance,omitempty"`

	open      []connection
	lost      time.Time             // when a scan first found no connection; valid only while open is nil
	action    ztv1.ConnectionAction // the verdict of the current check
	reason    string
	evaluated bool // a server has decided about the group in this run of the agent

	briefUntil time.Time
	brief      bool // the current check is before briefUntil
}

// tolerance is the stored form of ztv1.Tolerance.
type tolerance struct {
	Evaluated bool     `json:"evaluated,omitempty"`
	Blocks    []string `json:"blocks,omitempty"`
}

// compare orders groups, with inbound connections first.
func (g *group) compare(o *group) int {
	kind := func(g *group) string { return fmt.Sprint(g.Outbound, g.Passed, g.OnHost, g.PassedAs, " ", g.Host) }
	if c := cmp.Or(g.Source.Compare(o.Source), g.Peer.Compare(o.Peer), cmp.Compare(g.Port, o.Port)); c != 0 {
		return c
	}
	return cmp.Compare(kind(g), kind(o))
}

// request returns the group's entry in an evaluation request. The hosts parameter lists the external services' host
// names that resolve to the peer's address.
func (g *group) request(hosts []string) *ztv1.OpenConnections {
	c := &ztv1.OpenConnections{Outbound: g.Outbound, Peer: g.Peer.String(), Port: uint32(g.Port), Count: uint32(len(g.open)), OnHost: g.OnHost, Brief: g.brief}
	if g.Source.IsValid() {
		c.Source = g.Source.String()
	}
	if g.Tolerance != nil {
		c.Tolerance = &ztv1.Tolerance{Evaluated: g.Tolerance.Evaluated, Blocks: g.Tolerance.Blocks}
	}
	if c.PassedAs = g.PassedAs; g.Host != "" {
		c.Hosts = []string{g.Host}
	} else if g.Outbound {
		c.Hosts = slices.DeleteFunc(append([]string{g.Name}, hosts...), func(name string) bool { return name == "" })
		c.Hosts = c.Hosts[:min(len(c.Hosts), maxHosts)]
	}
	return c
}

// apply stores a verdict. It returns false if the server has not decided.
func (g *group) apply(v *ztv1.ConnectionVerdict) bool {
	if v.Action == ztv1.ConnectionAction_CONNECTION_ACTION_UNSPECIFIED {
		return false
	}
	g.action, g.reason, g.evaluated = v.Action, v.Reason, true
	g.Kept, g.Until, g.Tolerance = v.Action == ztv1.ConnectionAction_CONNECTION_ACTION_KEEP && !g.Passed, time.Time{}, nil
	if v.Until != nil {
		g.Until = v.Until.AsTime()
	}
	if v.Tolerance != nil {
		g.Tolerance = &tolerance{v.Tolerance.Evaluated, v.Tolerance.Blocks}
	}
	return true
}

// savedState is the content of the data directory's file for direct connections.
type savedState struct {
	// Upgraded is true from the upgrade of an agent that had no Tracker until the first scan.
	Upgraded bool    `json:"upgraded,omitempty"`
	Groups   []group `json:"groups,omitempty"`
	// Rejected lists the terminated connections whose sockets the agent could not close.
	Rejected []intercept.Flow `json:"rejected,omitempty"`

	written *savedState
}

// restore loads the state of the agent's previous run. Saved rules without such a state come from an earlier release.
// A damaged file is treated in the same way, because it may have listed tolerated connections.
func (t *Tracker) restore() {
	raw, err := os.ReadFile(t.Disk.DirectConnectionsFile())
	if err == nil {
		err = json.Unmarshal(raw, &t.saved)
	}
	if err != nil {
		_, missing := os.Stat(t.Disk.InterceptionFile())
		t.saved = savedState{Upgraded: missing == nil}
		if !errors.Is(err, fs.ErrNotExist) {
			t.Logger.Warn("cannot read the saved connections that bypass the proxy, so those that are open now are only reported", "error", err)
		}
	}
	t.groups, t.rejected = map[groupKey]*group{}, t.saved.Rejected
	for _, g := range t.saved.Groups {
		t.groups[g.groupKey] = &g
	}
	t.save()
}

// save writes the state if it has changed.
func (t *Tracker) save() {
	next := &savedState{Upgraded: t.saved.Upgraded, Rejected: t.rejected}
	for _, g := range slices.SortedFunc(maps.Values(t.groups), (*group).compare) {
		if g.Tolerance != nil || !g.Until.IsZero() || g.Kept {
			next.Groups = append(next.Groups, group{groupKey: g.groupKey, Name: g.Name, Kept: g.Kept, Until: g.Until, Tolerance: g.Tolerance})
		}
	}
	if !reflect.DeepEqual(next, t.saved.written) {
		t.saved.written = next
		_ = t.Disk.SaveJSON(t.Disk.DirectConnectionsFile(), next) // the value can always be encoded
	}
}
