package app

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
)

// ParseWithObjects parses files that have both spec documents and Kubernetes objects, and prints their problems.
func (a *App) ParseWithObjects(files []spec.File) ([]*spec.Document, gatewayapi.Manifests, error) {
	restore := SaveMemory()
	rest, objects, invalid := gatewayapi.Extract(files, a.Settings.Namespace)
	restore()
	docs, problems := a.Parsed.ParseBy(rest, parallel.Each)
	return docs, objects, a.RejectProblems(spec.Join(invalid, problems))
}

// RejectObjects prints the problems of a translation, and returns an error unless they are all warnings.
func (a *App) RejectObjects(problems spec.Problems) error {
	a.PrintWarnings(slices.DeleteFunc(slices.Clone(problems), func(p spec.Problem) bool { return p.Code != spec.WarnGatewayObject }))
	return a.RejectProblems(slices.DeleteFunc(slices.Clone(problems), func(p spec.Problem) bool { return p.Code == spec.WarnGatewayObject }))
}

// parseComplete parses a complete spec, and translates its Gateway API objects.
func (a *App) parseComplete(files []spec.File) ([]*spec.Document, spec.Problems, error) {
	if !gatewayapi.InFiles(files) {
		_, docs, problems, err := a.ParseFiles(files)
		return docs, problems, err
	}
	docs, objects, err := a.ParseWithObjects(files)
	if err != nil {
		return nil, nil, err
	}
	docs, problems := objects.Translate(docs, func(string) bool { return true })
	return docs, nil, a.RejectObjects(problems)
}
