package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/pprof"
)

// A profiler records CPU profiles in a server process.
type profiler struct {
	file *os.File // nil unless a profile is being recorded
}

// The handle method ends the current profile. If the request names a file, it starts a new profile in that file.
func (p *profiler) handle(_ context.Context, o request) (_ response, err error) {
	if o.Op != "profile" {
		return response{}, fmt.Errorf("unknown operation %q", o.Op)
	}
	if err := p.stop(); err != nil || o.Profile == "" {
		return response{}, err
	}
	if p.file, err = os.Create(o.Profile); err != nil {
		return response{}, err
	}
	return response{}, pprof.StartCPUProfile(p.file)
}

func (p *profiler) stop() error {
	if p.file == nil {
		return nil
	}
	pprof.StopCPUProfile()
	file := p.file
	p.file = nil
	return file.Close()
}

// profiled runs an experiment. With --profile, it also records the control plane's CPU profile.
func (b *bench) profiled(s subject, experiment string, run func() error) error {
	m, ok := s.(*meshSubject)
	if !ok || b.profiles == "" {
		return run()
	}
	if err := os.MkdirAll(b.profiles, 0o750); err != nil {
		return err
	}
	if m.name == kindBefore {
		experiment += "-" + kindBefore
	}
	if _, err := m.call(request{Op: "profile", Profile: filepath.Join(b.profiles, experiment+".pprof")}); err != nil {
		return err
	}
	failed := run()
	_, err := m.call(request{Op: "profile"})
	return errors.Join(failed, err)
}
