package apply

import (
	"crypto/sha256"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Request is a change of documents that somebody asks for. Files, Rollback, Block and Unblock make one.
type Request struct {
	namespaces     map[string]bool   // whose documents it is about
	bases          map[string]uint64 // as in ApplyRequest
	idempotencyKey string
	hash           []byte // Hash of what is asked for
	message        string
	dryRun         bool
	detail         ztv1.Detail // of the answer

	// plan validates the request on a state. It is called again when the state has moved on.
	plan func(*state.State) (*plan, error)
}

// Hash returns the hash of who asks for what, so that an idempotency key is used for one request only.
// It is not over what the request comes to, because a retry may come to something else. The caller
// leaves out of req what a retry may say differently.
func Hash(principal string, req proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil {
		panic(err) // a message that was just unmarshalled
	}
	prefix := principal + "\x00" + string(req.ProtoReflect().Descriptor().FullName()) + "\x00"
	h := sha256.Sum256(append([]byte(prefix), b...))
	return h[:]
}

// Files returns the request to apply files.
func (a *Applier) Files(by Author, req *ztv1.ApplyRequest) (Request, error) {
	f := parse(req)
	if c, ok := by.(ClusterAuthor); ok {
		f.cluster, f.source = c.Cluster(), nil
	}
	if err := f.empty(req.Empties); err != nil {
		return Request{}, err
	}
	return Request{
		namespaces: f.namespaces, bases: req.Bases, message: req.Message, dryRun: req.DryRun,
		idempotencyKey: req.IdempotencyKey, detail: req.Detail,
		hash: Hash(by.Principal(), &ztv1.ApplyRequest{
			Files: req.Files, Merge: req.Merge, Message: req.Message, Shadow: req.Shadow, Empties: req.Empties,
		}),
		plan: func(st *state.State) (*plan, error) { return a.validateFiles(st, f) },
	}, nil
}

// empty makes the files all that there is of namespaces which they do not name.
func (f parsedFiles) empty(namespaces []string) error {
	if len(namespaces) > 0 && f.merge {
		return apierr.Errorf(codes.InvalidArgument, "a merge removes nothing, and so empties no namespace")
	}
	if i := slices.IndexFunc(namespaces, func(ns string) bool { return f.namespaces[ns] }); i >= 0 {
		return apierr.Errorf(codes.InvalidArgument, "namespace %s is to be emptied, and the files name it", namespaces[i])
	}
	for _, ns := range namespaces {
		f.namespaces[ns] = true
	}
	return nil
}

// entry returns the log entry of a plan that was made on st.
func (r Request) entry(st *state.State, p *plan) *logv1.Entry {
	e := &logv1.Entry{IdempotencyKey: r.idempotencyKey, OperationHash: r.hash}
	if p.proposal != nil {
		p.proposal.Message, p.proposal.DocumentsFormat = r.message, p.format
		e.Op = &logv1.Entry_Propose{Propose: p.proposal}
		return e
	}
	lineage := st.Lineage()
	e.Op = &logv1.Entry_Apply{Apply: &logv1.Apply{
		Bases: r.bases, Lineage: lineage[:], Puts: p.puts, Deletes: p.deletes, Message: r.message,
		Suspended: p.suspended, Retired: p.retired, EndsProposals: p.ends, DocumentsFormat: p.format, Files: p.files,
	}}
	return e
}

// response returns the answer when st holds what the request came to.
func (r Request) response(st *state.State, p *plan, changes []*ztv1.Change) *ztv1.ApplyResponse {
	return &ztv1.ApplyResponse{
		Revision: st.Revision(), Changes: changes, Affected: p.affected, Bases: basesOf(st, r.namespaces), Warnings: p.warnings,
		Resumed: p.resumed, Removed: p.removed, Losses: p.losses, LeftBehind: p.leftBehind,
	}
}

// basesOf returns the revision of each namespace.
func basesOf(st *state.State, namespaces map[string]bool) map[string]uint64 {
	out := make(map[string]uint64, len(namespaces))
	for ns := range namespaces {
		out[ns] = st.NamespaceRevision(ns)
	}
	return out
}
