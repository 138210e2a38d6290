// Package trafficlog reads recorded requests from access logs or from a cluster's decision records,
// resolves their callers and services against a spec, and summarizes how complete the input is.
//
// Package traffic parses individual log entries, and package learn evaluates the resolved requests.
// This package is pure: the caller opens the files and fetches the records.
package trafficlog

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Reader resolves log entries to requests and counts them. Set its exported fields before adding
// the first entry.
type Reader struct {
	// Resolver maps the callers and hosts in log entries to workloads and services.
	Resolver traffic.Resolver
	// Since and Until are the start and the end of the period to read, or zero. The Reader skips other log entries.
	Since, Until time.Time
	// Hints holds advice for the user, to be shown when an access log lacks information. The map key is the
	// kind of missing information.
	Hints map[traffic.Missing]string

	summary       Summary
	resolver      *traffic.CachedResolver
	streams       traffic.Streams
	each          func(traffic.Request) error
	causes        map[string]*Unresolved
	lastFailure   *Unresolved
	newestSkipped time.Time
	fromProxy     bool // at least one entry comes from the access log of a ztmesh proxy
}

// NewReader returns a Reader that resolves the caller and service of each recorded request, and passes the
// resolved request to the given callback. The Reader looks up each name in the given specs in order, and uses
// the first match.
func NewReader(specs []*learn.Judge, each func(traffic.Request) error) *Reader {
	r := &Reader{
		Resolver: traffic.Resolver{Exact: map[string]bool{}},
		summary:  Summary{Warnings: []string{}, UnreadableLines: []UnreadableLine{}, UnresolvedBy: []*Unresolved{}},
		each:     each,
		causes:   map[string]*Unresolved{},
	}
	r.resolver = r.Resolver.Cached()
	for _, j := range specs {
		r.Resolver.Specs = append(r.Resolver.Specs, j.Index())
		for _, d := range j.Documents() {
			for _, id := range d.GetGrant().GetFrom().GetSpiffeIds() {
				r.Resolver.Exact[id] = true
			}
		}
	}
	return r
}

// NoRequestsError reports that an access log contains no request that can be evaluated.
type NoRequestsError struct {
	Err  error
	Hint string // advice from Reader.Hints if the log entries could not be resolved; otherwise empty
}

func (e *NoRequestsError) Error() string { return e.Err.Error() }

// Unwrap returns the underlying error.
func (e *NoRequestsError) Unwrap() error { return e.Err }

// AddLog reads one access log. The name parameter identifies the log in errors and in the summary. AddLog
// returns a NoRequestsError if the log has no usable line. A line is unusable if it cannot be parsed, or if
// its request cannot be resolved against the specs.
func (r *Reader) AddLog(name string, log io.Reader) error {
	s := &r.summary
	s.Files = append(s.Files, name)
	before, entries, first := *s, 0, error(nil)
	err := traffic.Read(log, func(e traffic.Entry, line int) error {
		entries++
		r.fromProxy = r.fromProxy || e.FromProxy
		return r.add(e, name, line)
	}, func(line int, cause error) {
		if first == nil {
			first = fmt.Errorf("%s:%d: %w", name, line, cause)
		}
		if s.Unreadable++; len(s.UnreadableLines) < MaxListed {
			s.UnreadableLines = append(s.UnreadableLines, UnreadableLine{name, line, cause.Error()})
		}
	})
	switch {
	case err != nil:
		return fmt.Errorf("%s: %w", name, err)
	case entries == 0 && first == nil:
		return &NoRequestsError{Err: fmt.Errorf("%s has no entries", name)}
	case entries == 0:
		return &NoRequestsError{Err: fmt.Errorf("%s has no readable line (%d unreadable)\n%w", name, s.Unreadable-before.Unreadable, first)}
	case s.Requests+s.Outside == before.Requests+before.Outside && s.Unresolved > before.Unresolved:
		return &NoRequestsError{Err: fmt.Errorf("%s contains no request that can be evaluated: %s", name, r.lastFailure.Cause), Hint: r.lastFailure.Hint}
	}
	return nil
}

// NewestSkipped returns the time of the newest log entry that was skipped for being older than the Since
// field. It returns the zero time if no entry was skipped for that reason.
func (r *Reader) NewestSkipped() time.Time { return r.newestSkipped }

// FinishLogs returns the summary of all calls to AddLog.
func (r *Reader) FinishLogs() *Summary {
	s := &r.summary
	if s.Sampled {
		s.Warnings = append(s.Warnings, "the log contains only a sample of the requests, so rare requests may be missing and request counts are too low")
	}
	if r.fromProxy && len(r.Resolver.Specs) > 0 {
		s.warnOfLogModes(r.Resolver.Specs[0]) // any other spec is a proposed change
	}
	return s
}

// AddRecord reads one decision record.
func (r *Reader) AddRecord(d *ztv1.DecisionRecord) error { return r.add(traffic.FromRecord(d), "", 0) }

// FinishRecords returns a summary of all records that were passed to AddRecord. The coverage parameter
// describes how complete the records are, according to the servers. The user parameter is the admin who
// fetched the records.
func (r *Reader) FinishRecords(coverage learn.Coverage, user *ztv1.AdminInfo) *Summary {
	s := &r.summary
	if user.GetRole() == "editor" {
		s.visible = slices.DeleteFunc(append([]string{}, user.GetNamespaces()...), func(ns string) bool { return ns == spec.MeshNamespace })
		s.Warnings = append(s.Warnings, "because you have the editor role, you see only the requests to and from your own namespaces")
	}
	s.Coverage = &coverage
	s.Warnings = append(s.Warnings, coverage.Missing()...)
	return s
}

// The add method resolves and counts one log entry. The file parameter is empty if the entry comes from a
// decision record.
func (r *Reader) add(e traffic.Entry, file string, line int) error {
	if e.OutsidePolicy {
		return nil
	}
	if !e.Last.IsZero() && e.Last.Before(r.Since) || !r.Until.IsZero() && e.First.After(r.Until) {
		_, r.newestSkipped = traffic.Span(time.Time{}, r.newestSkipped, e.Request)
		return nil
	}
	e.Count = r.streams.Count(e)
	req, err := r.resolver.Resolve(&e)
	if missing, ok := errors.AsType[*traffic.UnresolvedError](err); ok {
		r.countUnresolved(missing, e.Count, file, line)
		return nil
	}
	s := &r.summary
	if req.IsDial() && req.Service == (spec.Ref{}) {
		s.Outside += req.Count
		return r.each(req)
	}
	s.Requests += req.Count
	s.Sampled = s.Sampled || req.Sampled
	s.First, s.Last = traffic.Span(s.First, s.Last, req)
	return r.each(req)
}

func (r *Reader) countUnresolved(cause *traffic.UnresolvedError, requests uint64, file string, line int) {
	u := r.causes[cause.Error()]
	if u == nil {
		u = &Unresolved{Cause: cause.Error()}
		if file != "" {
			u.Hint, u.First = r.Hints[cause.Missing], fmt.Sprintf("%s:%d", file, line)
		}
		if len(r.causes) < MaxListed {
			r.causes[u.Cause] = u
			r.summary.UnresolvedBy = append(r.summary.UnresolvedBy, u)
		}
	}
	u.Requests += requests
	r.summary.Unresolved += requests
	r.lastFailure = u
}
