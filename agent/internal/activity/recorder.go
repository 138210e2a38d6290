// Package activity counts the requests and tunnels of people at an edge gateway, and delivers the counts to the servers.
//
// Invariants:
//
//   - Each request that Envoy reports is counted once, or is covered by a gap.
//   - Memory use is bounded. A person who causes too many records first loses their details, and then the oldest records.
//   - The users of bearer tokens, who can be any number of customers, never displace the people who have logged in.
package activity

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/people"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Each person gets these details in a minute. Further requests are still counted.
const (
	maxStreams   = 1000 // tunnels and streams with a record of their own
	maxDenials   = 30   // denials with their decision ID, reason and request
	maxAddresses = 8    // client addresses
)

const (
	// maxText limits each string in a record. A server accepts no longer subject in a login.
	maxText = 1024
	// heartbeat is how often the servers learn that a stream is still open.
	heartbeat = time.Minute
	// forgetAfter is how long the Recorder remembers a stream that Envoy has stopped reporting.
	forgetAfter = time.Hour
	// maxAllowances limits the users of bearer tokens who get any details in a minute.
	maxAllowances = 50_000
)

// Config configures a Recorder. All fields are required.
type Config struct {
	// Call sends a request to a server. It may call the function again for another server.
	Call func(context.Context, func(context.Context, ztv1.NodeServiceClient) error) error
	// File holds the time before which the servers have all records, so that the next agent can report a gap. The file
	// exists only at a gateway.
	File   string
	Logger *slog.Logger
	Now    func() time.Time
}

// Recorder holds the records that no server has stored yet. Its methods are safe for concurrent use.
type Recorder struct {
	cfg     Config
	started time.Time
	resumed time.Time     // the time in Config.File at the start, from which on Run reports a gap
	active  chan struct{} // closed once the proxy is known to report people
	start   func()        // closes the active channel
	sender  sender

	mu              sync.Mutex // guards the fields below
	logins, bearers buffer
	gaps            gaps
	open            map[string]time.Time // by ID, when each open stream was last added to a buffer
	allowances      map[person]*allowance
	minute          time.Time // the minute of the allowances
}

type person struct{ issuer, subject string }

// An allowance counts the details that a person has used.
type allowance struct {
	streams, denials int
	addresses        map[string]bool
}

// New returns a Recorder. It needs Run to deliver anything.
func New(cfg Config) *Recorder {
	r := &Recorder{cfg: cfg, started: cfg.Now(), active: make(chan struct{}), gaps: gaps{}, open: map[string]time.Time{}}
	r.start = sync.OnceFunc(func() { close(r.active) })
	r.resume()
	return r
}

// NoteListeners starts the delivery if one of Envoy's listeners reports people. A crash then leaves a gap even if the
// first request of a person follows it.
func (r *Recorder) NoteListeners(listeners []*discoveryv3.Resource) {
	if slices.ContainsFunc(listeners, xds.ReportsPeople) {
		r.start()
	}
}

// Record counts an entry of Envoy's access logs, and reports whether the entry describes the request of a person.
func (r *Recorder) Record(e *accesslogdatav3.TCPAccessLogEntry) bool {
	common := e.GetCommonProperties()
	request, ok := xds.ReadPersonRequest(common)
	r.add(request, common)
	return ok
}

// RecordShort counts a result of xds.ReadShortRequest.
func (r *Recorder) RecordShort(request xds.PersonRequest, began time.Time) {
	r.add(request, &accesslogdatav3.AccessLogCommon{StartTime: timestamppb.New(began)})
}

// Lost notes that Envoy's entries since a time may not have arrived, nor those of the requests that were running.
func (r *Recorder) Lost(since time.Time) {
	select {
	case <-r.active:
		r.mu.Lock()
		defer r.mu.Unlock()
		r.gaps.add(person{}, since.Add(-xds.PeopleLogInterval), r.cfg.Now(), 0)
	default:
	}
}

func (r *Recorder) add(request xds.PersonRequest, common *accesslogdatav3.AccessLogCommon) {
	if request.Service == "" || request.Subject == "" {
		return
	}
	r.start()
	now, record := r.cfg.Now(), newRecord(request, common.GetStartTime())
	who := person{record.Provider, record.Subject}
	r.mu.Lock()
	defer r.mu.Unlock()
	used := r.allowanceOf(who, request.Login, now)
	if mayBeReportedOpen(request, common) && !r.describeStream(record, request, common, used, now) {
		return
	}
	if len(used.addresses) < maxAddresses || used.addresses[request.Client] {
		used.addresses[request.Client], record.Source = true, bounded(request.Client)
	}
	if request.DecisionID != "" && used.denials < maxDenials {
		used.denials++
		describeDenial(record, request)
	}
	b := &r.bearers
	if request.Login {
		b = &r.logins
	}
	b.add(who, record)
	b.shed(r.gaps)
}

// newRecord returns the record that counts a request without any details.
func newRecord(request xds.PersonRequest, began *timestamppb.Timestamp) *ztv1.DecisionRecord {
	r := &ztv1.DecisionRecord{
		First: began, Last: began, Count: 1, Provider: bounded(request.Issuer), Subject: bounded(request.Subject),
		Service: bounded(request.Service), Port: bounded(request.Port), Tcp: request.Tunnel,
		Allowed: request.Answered && request.DecisionID == "",
		Person: &ztv1.PersonActivity{
			Kind: people.RecordRequests, Email: bounded(request.Email), Username: bounded(request.Username), Bearer: !request.Login,
			NoVerdict: !request.Answered && request.DecisionID == "",
		},
	}
	if r.Person.NoVerdict {
		reason, _, _ := strings.Cut(request.Details, "{") // the rest can differ for each request
		r.Reason = bounded(reason)
	}
	return r
}

func describeDenial(r *ztv1.DecisionRecord, request xds.PersonRequest) {
	r.Ids, r.Reason, r.Host = []string{bounded(request.DecisionID)}, bounded(request.Details), bounded(request.Host)
	if !r.Tcp {
		r.Method, r.Path, r.Upgrade = bounded(request.Method), bounded(request.Path), bounded(request.Upgrade)
		r.Truncated = r.Path != request.Path
	}
}

// bounded returns a text that is short, and that does not keep Envoy's message in memory.
func bounded(s string) string {
	return strings.Clone(strings.ToValidUTF8(s[:min(len(s), maxText)], "?"))
}

// describeStream turns a record into that of a single tunnel or stream, if the request is one. It returns false if the
// entry adds nothing to the records. The caller must hold r.mu.
//
// All records of a stream have the same ID, so the servers count it once. A stream that exceeds the person's allowance
// is counted like any other request, when it ends.
func (r *Recorder) describeStream(record *ztv1.DecisionRecord, request xds.PersonRequest, common *accesslogdatav3.AccessLogCommon, used *allowance, now time.Time) bool {
	began := common.GetStartTime().AsTime()
	sum := sha256.Sum256(fmt.Appendf(nil, "%s %d", common.GetStreamId(), began.UnixNano()))
	id := hex.EncodeToString(sum[:8])
	reported, known := r.open[id]
	switch {
	case known && !request.Ended && now.Sub(reported) < heartbeat:
		return false
	case known, began.Before(r.started): // Envoy may have reported the stream to the previous agent
	case request.Ended && !record.Tcp:
		return true
	case used.streams >= maxStreams:
		return request.Ended
	default:
		used.streams++
	}
	if r.open[id] = now; request.Ended {
		delete(r.open, id)
	}
	record.Last = timestamppb.New(began.Add(common.GetDuration().AsDuration()))
	record.Person.Kind, record.Person.Id, record.Person.Ended = people.RecordTunnel, id, request.Ended
	if record.Allowed {
		record.Person.Instance, record.Person.InstanceAddress = bounded(request.Instance), bounded(request.InstanceAddress)
	}
	if !record.Tcp {
		record.Person.Kind, record.Upgrade = people.RecordStream, bounded(request.Upgrade)
	}
	return true
}

// mayBeReportedOpen reports whether Envoy may log a request before it ends.
func mayBeReportedOpen(request xds.PersonRequest, common *accesslogdatav3.AccessLogCommon) bool {
	return !request.Ended || request.Tunnel || request.Upgrade != "" || common.GetDuration().AsDuration() > xds.ShortRequest
}

// allowanceOf returns a person's allowance for the current minute. The caller must hold r.mu.
func (r *Recorder) allowanceOf(who person, login bool, now time.Time) *allowance {
	if minute := now.Truncate(time.Minute); !minute.Equal(r.minute) {
		r.minute, r.allowances = minute, map[person]*allowance{}
		maps.DeleteFunc(r.open, func(_ string, reported time.Time) bool { return now.Sub(reported) > forgetAfter })
	}
	a := r.allowances[who]
	if a != nil {
		return a
	}
	a = &allowance{addresses: map[string]bool{}}
	if login || len(r.allowances) < maxAllowances {
		r.allowances[who] = a
	} else {
		a.streams, a.denials = maxStreams, maxDenials
	}
	return a
}
