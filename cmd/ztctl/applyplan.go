package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const planAgain = "nothing was changed; create and review a new plan: ztctl plan -f DIR --out FILE"

// applyPlan applies the files in a plan that `ztctl plan --out` saved. It fails if the cluster's spec has
// changed since the plan was created. A change in any namespace invalidates the plan, because Segments,
// Blocks and workloads in other namespaces affect the meaning of the files.
func (a *app) applyPlan(ctx context.Context, o applyOptions) error {
	saved, err := loadPlan(o.plan)
	if err != nil {
		return withHint(fmt.Errorf("--plan %s: %w", o.plan, err), planAgain)
	}
	files := saved.SpecFiles()
	docs, problems := spec.ParseBy(files, parallel.Each)
	if len(problems) > 0 {
		a.printProblems(problems)
		return withHint(fmt.Errorf("--plan %s: %w", o.plan, plan.ErrEdited), planAgain)
	}
	a.allowTimeFor(files)
	o.merge, o.emptied, o.reviewed = saved.Merge, saved.Emptied, true
	return a.withClient(func(c *client.Client) error {
		change := plan.Change{Written: docs, Merge: o.merge, Emptied: o.emptied, Now: a.now()}
		stored, err := a.readStored(ctx, c, &change)
		if err != nil {
			return err
		}
		if err := saved.Verify(change); err != nil {
			return refusedPlan(o.plan, err)
		}
		bases := map[string]uint64{}
		for ns := range change.Namespaces() {
			bases[ns] = 0 // overwritten below if the namespace exists
		}
		maps.Copy(bases, stored.Namespaces)
		req := &ztv1.ApplyRequest{Files: filesToProto(files), Source: saved.Source, Bases: bases}
		return a.commit(ctx, c, req, o, docs)
	})
}

func loadPlan(path string) (*plan.Saved, error) {
	text, err := os.ReadFile(path)
	if err == nil {
		text, err = textfile.Decode(text)
	}
	if err != nil {
		return nil, err
	}
	return plan.Load(text)
}

func refusedPlan(path string, why error) error {
	err := fmt.Errorf("--plan %s: %w", path, why)
	switch {
	case errors.Is(why, plan.ErrApplied):
		return &codedError{exitStale, withHint(err, "nothing was changed; run \"ztctl status\" to check whether the proxies are up to date")}
	case errors.Is(why, plan.ErrMoved):
		return &codedError{exitStale, withHint(fmt.Errorf("stale base: %w", err), "run \"ztctl history\" to see the newer revisions; "+planAgain)}
	}
	return withHint(err, planAgain)
}
