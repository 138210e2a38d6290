package apply

import (
	"context"
	"crypto/sha256"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// Request is a requested change to documents. The Applier methods Files, Rollback, Block, and Unblock create
// Requests.
type Request struct {
	namespaces     map[string]bool   // the namespaces that the request targets
	bases          map[string]uint64 // the client's base revisions, after skipApprovals
	idempotencyKey string
	hash           []byte // the result of Hash for this request
	message        string
	dryRun         bool
	detail         ztv1.Detail // the level of detail in the response

	arrived    *state.State // the committed state when the request arrived
	urgent     bool         // the request changes only Blocks, so it overtakes other requests
	byOperator bool         // the request comes from "ztctl block" or "ztctl unblock"; implies urgent
	forAccess  bool         // the request creates or deletes the Grants of approvals; its author need not be an admin

	// The plan function validates the request against the given state. The function is called again if the
	// state changes.
	plan func(validation, *state.State) (*plan, error)
}

// validation holds the circumstances of one call to Request.plan.
type validation struct {
	// If stop ends the validation, the resulting plan or error is meaningless and is discarded.
	stop    policy.Stop
	arrived *state.State // same as in Request
	prior   *plan        // the request's plan for an earlier state; nil for the first validation

	inspect func(spec.Ref, *xds.Config) // see view.Compiled.Inspect
}

// Hash returns a hash of a request and of the principal that sent it. The hash is stored with the request's
// idempotency key, so that reusing the key for a different request can be detected. The caller must first
// clear any fields of req that may differ in a retry.
//
// The resulting document changes are deliberately not hashed, because a retry of the same request may produce
// different changes.
func Hash(principal string, req proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil {
		panic(err) // unreachable: the message was just unmarshaled
	}
	prefix := principal + "\x00" + string(req.ProtoReflect().Descriptor().FullName()) + "\x00"
	h := sha256.Sum256(append([]byte(prefix), b...))
	return h[:]
}

// Files is like FilesContext, but cannot be canceled.
//
// Deprecated: Use [Applier.FilesContext].
func (a *Applier) Files(by Author, req *ztv1.ApplyRequest) (Request, error) {
	return a.FilesContext(context.Background(), by, req)
}

// FilesContext returns a request that applies files. It stops parsing the files when ctx is done.
func (a *Applier) FilesContext(ctx context.Context, by Author, req *ztv1.ApplyRequest) (Request, error) {
	arrived := a.cfg.Log.State()
	leave, err := a.enterParser(ctx, by, req.Files)
	if err != nil {
		return Request{}, err
	}
	defer leave()
	f, err := parse(ctx, by, req)
	if err != nil {
		return Request{}, err
	}
	if c, ok := by.(ClusterAuthor); ok {
		f.cluster, f.source = c.Cluster(), nil
	}
	if err := f.empty(req.Empties); err != nil {
		return Request{}, err
	}
	f.setDerivation(by)
	return Request{
		namespaces: f.namespaces, bases: skipApprovals(arrived, req.Bases), message: req.Message, dryRun: req.DryRun,
		idempotencyKey: req.IdempotencyKey, detail: req.Detail, arrived: arrived, urgent: !req.DryRun && a.isUrgent(arrived, f),
		hash: Hash(by.Principal(), &ztv1.ApplyRequest{
			Files: req.Files, Merge: req.Merge, Message: req.Message, Shadow: req.Shadow, Empties: req.Empties,
		}),
		plan: func(v validation, st *state.State) (*plan, error) { return a.planFiles(v, st, f) },
	}, nil
}

// The empty method adds the given namespaces to the request without any documents. Applying the request then
// deletes the contents of those namespaces.
func (f parsedFiles) empty(namespaces []string) error {
	if len(namespaces) > 0 && f.merge {
		return apierr.Errorf(codes.InvalidArgument, "cannot delete all documents in a namespace during a merge, because a merge never removes documents")
	}
	if i := slices.IndexFunc(namespaces, func(ns string) bool { return f.namespaces[ns] }); i >= 0 {
		return apierr.Errorf(codes.InvalidArgument, "cannot delete all documents in namespace %s, because the files to apply contain documents for that namespace", namespaces[i])
	}
	for _, ns := range namespaces {
		f.namespaces[ns] = true
	}
	return nil
}

// entry returns the log entry for a plan that builds on st.
func (r Request) entry(st *state.State, p *plan) *logv1.Entry {
	e := &logv1.Entry{IdempotencyKey: r.idempotencyKey, OperationHash: r.hash}
	if p.proposal != nil {
		p.proposal.Message, p.proposal.DocumentsFormat = r.message, p.format
		e.Op = &logv1.Entry_Propose{Propose: p.proposal}
		return e
	}
	lineage := st.Lineage()
	e.Op = &logv1.Entry_Apply{Apply: &logv1.Apply{
		Bases: r.basesAt(st), Lineage: lineage[:], Puts: p.puts, Deletes: p.deletes, Message: r.message,
		Suspended: p.suspended, Retired: p.retired, EndsProposals: p.ends, DocumentsFormat: p.format, Files: p.files, Credentials: p.checks,
		Access: p.access,
	}}
	return e
}

// response builds the response to a request. st must already reflect the request's outcome.
func (r Request) response(st *state.State, p *plan, changes []*ztv1.Change) *ztv1.ApplyResponse {
	var drains []*ztv1.Problem
	if p.drains != nil {
		drains = p.drains()
	}
	return &ztv1.ApplyResponse{
		Revision: st.Revision(), Changes: changes, Affected: p.affectedInstances(), Bases: basesOf(st, r.namespaces),
		Warnings: slices.Concat(p.erasures(), p.warnings, drains),
		Resumed:  p.resumed, Removed: p.removed, Losses: p.losses, LeftBehind: p.leftBehind,
	}
}
