package reporting

import (
	"encoding/json"
	"time"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// savedReport is the stored form of a batch or a report.
type savedReport struct {
	Start          time.Time `json:"start,omitzero"`
	End            time.Time `json:"end"`
	Server         string    `json:"server,omitempty"` // the server that may have counted the report
	UncertainSince time.Time `json:"uncertainSince,omitzero"`
	Request        []byte    `json:"request"` // a ReportTrafficRequest
}

// Save encodes the counts that no server has acknowledged, for the agent's next run. It returns nil if there are none.
func (r *Reporter) Save() ([]byte, error) {
	r.sending.Lock()
	defer r.sending.Unlock()
	return r.save(func(rep *report) time.Time { return rep.uncertainSince })
}

// Snapshot is like Save for a Reporter that keeps running. It assumes that the reports are about to reach their servers.
func (r *Reporter) Snapshot() ([]byte, error) {
	now := r.cfg.Now()
	return r.save(func(*report) time.Time { return now })
}

func (r *Reporter) save(uncertainSince func(*report) time.Time) ([]byte, error) {
	l := r.backlog
	l.mu.Lock()
	defer l.mu.Unlock()
	var all []savedReport
	var requests []*ztv1.ReportTrafficRequest
	for _, rep := range l.reports {
		all, requests = append(all, savedReport{End: rep.end, Server: rep.server, UncertainSince: uncertainSince(rep)}), append(requests, rep.request)
	}
	for _, b := range l.batches {
		all = append(all, savedReport{Start: b.start, End: b.end})
		requests = append(requests, &ztv1.ReportTrafficRequest{Samples: b.set.Samples(), Dropped: b.dropped})
	}
	if len(all) == 0 {
		return nil, nil
	}
	for i, req := range requests {
		var err error
		if all[i].Request, err = proto.Marshal(req); err != nil {
			return nil, err
		}
	}
	return json.Marshal(all)
}

// Restore queues the counts that Save or Snapshot has encoded. Call it before any other method.
//
// Only the restored reports keep their old epoch. If new reports continued that epoch, a server would ignore them
// after the machine is restored from a snapshot, because it has seen higher sequence numbers.
func (r *Reporter) Restore(saved []byte) error {
	var all []savedReport
	if err := json.Unmarshal(saved, &all); err != nil {
		return err
	}
	l := r.backlog
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, s := range all {
		req := &ztv1.ReportTrafficRequest{}
		if err := proto.Unmarshal(s.Request, req); err != nil {
			return err
		}
		if s.Server != "" {
			l.reports = append(l.reports, &report{server: s.Server, end: s.End, request: req, uncertainSince: s.UncertainSince})
			continue
		}
		b := &batch{start: s.Start, end: s.End}
		l.fill(b, req.Samples, req.Dropped)
		l.batches = append(l.batches, b)
	}
	return nil
}
