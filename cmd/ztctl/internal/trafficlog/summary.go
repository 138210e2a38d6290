package trafficlog

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/learn"
)

// MaxListed limits the length of Summary.UnreadableLines and Summary.UnresolvedBy.
const MaxListed = 1000

// Summary describes the requests that a Reader has read and the input that it could not use. Its
// JSON encoding is part of ztctl's output.
type Summary struct {
	Files    []string  `json:"files,omitempty"` // nil if the requests came from decision records
	Requests uint64    `json:"requests"`
	First    time.Time `json:"first,omitzero"`
	Last     time.Time `json:"last,omitzero"`
	// Outside counts the calls to destinations outside the mesh that belonged to no service. Requests omits them.
	Outside uint64 `json:"outside,omitempty"`
	// Warnings lists the reasons why requests may be missing.
	Warnings []string `json:"warnings"`

	Unreadable      uint64           `json:"unreadable"`      // number of lines that could not be parsed
	UnreadableLines []UnreadableLine `json:"unreadableLines"` // the first MaxListed lines that could not be parsed
	Unresolved      uint64           `json:"unresolved"`      // number of requests with an unknown caller or service
	UnresolvedBy    []*Unresolved    `json:"unresolvedBy"`    // the unresolved requests, grouped by cause; at most MaxListed causes

	// Coverage describes the completeness of the decision records. It is nil for access logs.
	Coverage *learn.Coverage `json:"-"`
	// Sampled is true if at least one log entry is marked as coming from sampled traffic.
	Sampled bool `json:"-"`

	visible []string // namespaces whose records the user may read; nil means all
	reduced []string // namespaces whose successful requests the access logs may omit; sorted
}

// UnreadableLine identifies an access log line that could not be parsed.
type UnreadableLine struct {
	File  string `json:"file"`
	Line  int    `json:"line"`
	Cause string `json:"cause"`
}

// Unresolved counts the skipped requests that have one particular cause.
type Unresolved struct {
	Cause    string `json:"cause"`
	Hint     string `json:"hint,omitempty"`
	Requests uint64 `json:"requests"`
	First    string `json:"first,omitempty"` // first occurrence, as file:line
}

// Visible reports whether the admin who fetched the decision records is permitted to read all records of a
// namespace. An empty namespace means all namespaces. If Visible returns false, some requests may be missing
// from the input, so a grant may appear to be used less than it really is.
func (s *Summary) Visible(namespace string) bool {
	return s.visible == nil || slices.Contains(s.visible, namespace)
}

// WarnOfSamples adds a warning if the decision records contain only a sample of the requests in any of the
// given namespaces. The namespace "*" means all namespaces.
func (s *Summary) WarnOfSamples(namespaces []string) {
	if s.Coverage == nil {
		return
	}
	slices.Sort(namespaces)
	var samples []string
	in := map[string][]string{}
	for _, ns := range slices.Compact(namespaces) {
		if sample := s.Coverage.Sample(ns); sample != "" {
			if in[sample] == nil {
				samples = append(samples, sample)
			}
			in[sample] = append(in[sample], ns)
		}
	}
	for _, sample := range samples {
		names := in[sample]
		if names[0] == "*" {
			names = []string{`"*"`}
		}
		s.Warnings = append(s.Warnings, fmt.Sprintf("only a sample of the requests was recorded, so rare requests may be missing: %s; "+
			"to record every request, set decisions: {learn: [%s]} in the Mesh",
			sample, strings.Join(names, ", ")))
	}
}
