package controlplane

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	recordsv1 "github.com/ztmesh/ztmesh/proto/zt/records/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// Decisions sets the retention limits of a server's decision records. The defaults are 1 GiB and 30 days.
// MaxBytes must be at least 1 MiB.
type Decisions = records.Limits

// newRecords returns this server's decision record log. p.reconciler must be set before the log is used.
func (s *Server) newRecords(p *parts) *records.Log {
	return records.New(records.Config{
		Limits: s.cfg.Decisions, Server: s.self.ID, Files: files.OS{}, Dir: s.self.Dir.Decisions(), Keys: s.self.DataKeys,
		KeepFree: 2 * s.cfg.DiskReserve, // twice the disk reserve; the store rejects changes when less than the reserve is free
		Settings: func() *recordsv1.Settings { return s.recordSettings(p) },
		Logger:   s.cfg.Logger, Metrics: s.metrics, Now: s.cfg.Now,
	})
}

// recordSettings returns the settings that currently determine which decisions the proxies report. The result
// also lists the IDs of the other servers that receive reports. It is nil until this server has a spec to
// serve.
func (s *Server) recordSettings(p *parts) *recordsv1.Settings {
	ix := p.reconciler.Index()
	if ix == nil {
		return nil
	}
	out := &recordsv1.Settings{SamplePercent: cmp.Or(ix.Mesh().SamplePercent, xds.DefaultSamplePercent), Learn: ix.Learning()}
	for server := range p.raft.State().Servers() {
		if server.Id != s.self.ID {
			out.Servers = append(out.Servers, server.Id)
		}
	}
	slices.Sort(out.Servers)
	return out
}
