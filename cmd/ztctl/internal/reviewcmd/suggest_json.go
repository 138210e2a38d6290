package reviewcmd

import (
	"encoding/json"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/trafficlog"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func (a runner) printSuggestionJSON(s suggested, o suggestOptions) error {
	type change struct {
		Replaces    string           `json:"replaces,omitempty"`
		Remove      bool             `json:"remove"`
		Grants      []string         `json:"grants"`
		Requests    uint64           `json:"requests"`
		Notes       []string         `json:"notes,omitempty"`
		Wildcards   []learn.Wildcard `json:"wildcards,omitempty"`
		Kept        []string         `json:"kept,omitempty"`
		Destination string           `json:"destination,omitempty"`
	}
	type skipped struct {
		Grant       string `json:"grant"`
		Why         string `json:"why"`
		Destination string `json:"destination,omitempty"`
		Exception   string `json:"exception,omitempty"`
	}
	type exception struct {
		Port      string   `json:"port"`
		Replaces  []string `json:"replaces"`
		Exception string   `json:"exception,omitempty"`
		Callers   []string `json:"callers,omitempty"`
		Joined    []string `json:"joined,omitempty"`
		Kept      []string `json:"kept,omitempty"`
		Notes     []string `json:"notes,omitempty"`
	}
	out := struct {
		Documents []json.RawMessage   `json:"documents"`
		Changes   []change            `json:"changes"`
		Skipped   []skipped           `json:"skipped"`
		Proof     *learn.Proof        `json:"proof,omitempty"`
		Read      *trafficlog.Summary `json:"read,omitempty"`

		Exceptions []exception        `json:"exceptions,omitempty"`
		NewCalls   []learn.NewCall    `json:"newCalls,omitempty"`
		Idle       []learn.IdleCaller `json:"idle,omitempty"`

		RangeProposals []learn.RangeProposal `json:"rangeProposals,omitempty"`
	}{[]json.RawMessage{}, []change{}, []skipped{}, s.proof, s.read, nil, s.NewCalls[:min(len(s.NewCalls), trafficlog.MaxListed)], s.idle, s.RangeProposals()}
	for _, c := range s.Exceptions {
		item := exception{Port: c.Subject, Replaces: strings.Split(refList(c.Replaces), ", "), Callers: c.Callers, Joined: c.Joined, Kept: documentNames(c.Idle), Notes: c.Notes}
		if c.Exception != nil {
			item.Exception = c.Exception.Ref().String()
		}
		out.Exceptions = append(out.Exceptions, item)
	}
	for _, d := range s.documents(o) {
		raw, err := app.YAMLToJSON([]byte(spec.YAML(d)))
		if err != nil {
			return err
		}
		out.Documents = append(out.Documents, raw)
	}
	for _, c := range s.Changes {
		item := change{Remove: c.Removes(), Grants: []string{}, Requests: c.Requests, Notes: c.Notes, Wildcards: c.Wildcards, Kept: documentNames(c.Idle), Destination: c.Destination}
		if c.Replaces != (spec.Ref{}) {
			item.Replaces = c.Replaces.String()
		}
		for _, g := range c.Grants {
			item.Grants = append(item.Grants, g.Ref().String())
		}
		out.Changes = append(out.Changes, item)
	}
	for _, k := range s.Skipped {
		item := skipped{Why: k.Why, Destination: k.Destination}
		if k.Exception != (spec.Ref{}) {
			item.Exception = k.Exception.String()
		} else if k.Destination == "" {
			item.Grant = k.Grant.String()
		}
		out.Skipped = append(out.Skipped, item)
	}
	return a.Print(out, nil)
}

func documentNames(docs []*spec.Document) (names []string) {
	for _, d := range docs {
		names = append(names, d.Ref().String())
	}
	return names
}
