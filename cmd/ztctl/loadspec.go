package main

import (
	"cmp"
	"context"
	"errors"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const fixProblems = "each line shows the location of a problem and how to fix it; see docs/reference/problems.md for the problem codes"

// loadSpec reads the files as a complete spec, and returns their documents and a policy index. It prints
// every problem that it finds.
func (a *app) loadSpec(paths []string) ([]*spec.Document, *policy.Index, error) {
	_, docs, problems, err := a.parseSpec(paths)
	if err != nil {
		return nil, nil, err
	}
	if problems = spec.Join(problems, spec.Check(docs, "")); len(problems) > 0 {
		a.printProblems(problems)
		return nil, nil, withHint(errors.New(phrase.Count(len(problems), "problem", "problems")), fixProblems)
	}
	return docs, newIndex(docs), nil
}

// loadStoredSpec is like loadSpec, but reads the documents stored in the cluster. It omits Blocks created
// with ztctl block.
func (a *app) loadStoredSpec(ctx context.Context) (docs []*spec.Document, ix *policy.Index, err error) {
	err = a.withClient(func(c *client.Client) error {
		stored, _, err := a.listDocuments(ctx, c, &ztv1.ListDocumentsRequest{})
		if err != nil {
			return err
		}
		for _, d := range stored {
			if doc := (&spec.Document{Document: d.Document}); !doc.ByOperator() {
				docs = append(docs, doc)
			}
		}
		ix, err = a.withClusterDefaults(ctx, c, newIndex(docs))
		return err
	})
	return docs, ix, err
}

// withClusterDefaults returns a copy of an index that evaluates requests with the cluster's default routing
// mode.
func (a *app) withClusterDefaults(ctx context.Context, c *client.Client, ix *policy.Index) (*policy.Index, error) {
	info, err := call(ctx, a, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return nil, err
	}
	return ix.WithDefaultRouting(info.DefaultRouting), nil
}

// anyTrustDomain is a placeholder trust domain for specs without a Mesh document. Any value works, because
// the verdicts of such a spec do not depend on the trust domain.
const anyTrustDomain = "mesh.invalid"

// newIndex builds a policy index from docs.
func newIndex(docs []*spec.Document) *policy.Index {
	return policy.New(cmp.Or(spec.MeshOf(docs).GetTrustDomain(), anyTrustDomain), docs)
}
