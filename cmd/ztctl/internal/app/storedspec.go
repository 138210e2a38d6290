package app

import (
	"context"
	"fmt"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Reader returns a Reader that uses the given client.
func (a *App) Reader(c *client.Client) clusterread.Reader {
	return clusterread.Reader{API: c, Timeout: a.Settings.RequestTimeout, Retry: c.RetryRead}
}

// ListDocuments returns the documents that match req, following pagination. It starts over if the spec
// changes between pages, so all documents come from the same revision.
func (a *App) ListDocuments(ctx context.Context, c *client.Client, req *ztv1.ListDocumentsRequest) ([]*ztv1.StoredDocument, *ztv1.Staleness, error) {
	all, err := a.listAllDocuments(ctx, c, req)
	return all.GetDocuments(), all.GetStaleness(), err
}

// listAllDocuments is like ListDocuments, but returns the whole response. The response also includes the
// revisions that the documents come from.
func (a *App) listAllDocuments(ctx context.Context, c *client.Client, req *ztv1.ListDocumentsRequest) (*ztv1.ListDocumentsResponse, error) {
	all, err := a.Reader(c).Documents(ctx, req)
	return all, a.ExplainError(err)
}

// StoredDocuments returns the cluster's documents.
func (a *App) StoredDocuments(ctx context.Context, c *client.Client) (docs []*spec.Document, err error) {
	stored, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{})
	for _, d := range stored {
		docs = append(docs, &spec.Document{Document: d.Document})
	}
	return docs, err
}

// ReadStored reads the cluster's trust domain and spec into a plan.Change. It returns the server's response,
// which contains the spec's revisions.
func (a *App) ReadStored(ctx context.Context, c *client.Client, change *plan.Change) (*ztv1.ListDocumentsResponse, error) {
	info, err := Call(ctx, a, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return nil, err
	}
	stored, err := a.listAllDocuments(ctx, c, &ztv1.ListDocumentsRequest{})
	if err != nil {
		return nil, err
	}
	change.TrustDomain, change.DefaultRouting = info.TrustDomain, info.DefaultRouting
	for _, d := range stored.Documents {
		doc, err := KnownDocument(d.Document)
		if err != nil {
			return nil, fmt.Errorf("reading the cluster's spec: %w", err)
		}
		change.Stored = append(change.Stored, doc)
	}
	return stored, nil
}

// KnownDocument converts a document received from a server. It returns an error if the document has a field
// that this version of ztctl does not recognize.
func KnownDocument(d *ztv1.Document) (*spec.Document, error) {
	doc, err := spec.Decode(spec.Canonical(&spec.Document{Document: d}))
	return doc, DefaultHint(err, "upgrade ztctl to the servers' version; run \"ztctl version\" to compare the versions")
}

// StoredIndex returns the index of the cluster's spec.
func (a *App) StoredIndex(ctx context.Context, c *client.Client, stale bool) (*policy.Index, error) {
	stored, staleness, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{Stale: stale})
	if err != nil {
		return nil, err
	}
	a.PrintDocumentStaleness(staleness)
	docs := make([]*spec.Document, len(stored))
	for i, d := range stored {
		if docs[i], err = KnownDocument(d.Document); err != nil {
			return nil, fmt.Errorf("reading the cluster's spec: %w", err)
		}
	}
	return a.WithClusterDefaults(ctx, c, policy.New(c.Context().TrustDomain, docs))
}

// WithClusterDefaults returns a copy of an index that evaluates requests with the cluster's default routing
// mode.
func (a *App) WithClusterDefaults(ctx context.Context, c *client.Client, ix *policy.Index) (*policy.Index, error) {
	info, err := Call(ctx, a, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return nil, err
	}
	return ix.WithDefaultRouting(info.DefaultRouting), nil
}
