package apply

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/people"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Block returns a request that writes a Block. Assertions are not checked, because they must not prevent an
// operator from cutting off access.
func (a *Applier) Block(by Author, req *ztv1.BlockRequest) (Request, error) {
	b, err := readBlock(req)
	if err != nil {
		return Request{}, err
	}
	return Request{
		namespaces: map[string]bool{req.Namespace: true}, message: req.Block.GetReason(), dryRun: req.DryRun,
		idempotencyKey: req.IdempotencyKey, detail: ztv1.Detail_DETAIL_NAMES, urgent: true, byOperator: true,
		hash: Hash(by.Principal(), &ztv1.BlockRequest{Namespace: req.Namespace, Name: req.Name, Block: req.Block}),
		plan: quickPlan(func(st *state.State) (*plan, error) { return a.validateBlock(st, b) }),
	}, nil
}

// Unblock returns a request that removes a Block written by Applier.Block.
func (a *Applier) Unblock(by Author, req *ztv1.UnblockRequest) Request {
	k := spec.Key{Kind: spec.KindBlock, Namespace: req.Namespace, Name: req.Name}
	return Request{
		namespaces: map[string]bool{req.Namespace: true}, message: "unblock " + req.Namespace + "/" + req.Name,
		idempotencyKey: req.IdempotencyKey, detail: ztv1.Detail_DETAIL_NAMES, urgent: true, byOperator: true,
		hash: Hash(by.Principal(), &ztv1.UnblockRequest{Namespace: req.Namespace, Name: req.Name}),
		plan: quickPlan(func(st *state.State) (*plan, error) { return a.validateUnblock(st, k) }),
	}
}

// quickPlan returns the Request.plan function for a validation that is so quick that it need not be stopped,
// and that its plan can be rebased by validating again.
func quickPlan(validate func(*state.State) (*plan, error)) func(validation, *state.State) (*plan, error) {
	return func(_ validation, st *state.State) (*plan, error) {
		p, err := validate(st)
		if err != nil {
			return nil, err
		}
		p.rebase = validate
		return p, nil
	}
}

// block is a requested Block.
type block struct {
	doc      *spec.Document // the stored form
	file     *spec.Document // the form that a spec file would contain
	problems spec.Problems  // the problems that such a file would have
}

func readBlock(req *ztv1.BlockRequest) (b block, err error) {
	d := &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindBlock,
		Metadata: &ztv1.Metadata{Namespace: req.Namespace, Name: req.Name},
		Spec:     &ztv1.Document_Block{Block: req.Block},
	}
	if b.file, err = sealed(d); err != nil {
		return b, err
	}
	_, b.problems = spec.Parse([]spec.File{{Content: []byte(spec.YAML(b.file))}})
	for i := range b.problems {
		b.problems[i].File, b.problems[i].Line, b.problems[i].Column = b.file.At("")
	}
	d.Metadata.Annotations = map[string]string{spec.OperatorAnnotation: spec.OperatorValue}
	b.doc, err = sealed(d)
	return b, err
}

// sealed returns a deep copy of d. It returns an error if d has fields that this version of ztmesh does not
// recognize, because the server would otherwise ignore those fields silently.
func sealed(d *ztv1.Document) (*spec.Document, error) {
	b, err := proto.Marshal(d)
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	doc, err := spec.Decode(b)
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	return doc, nil
}

// visibleToBlocks reports whether document d may be needed to validate a Block. All other documents are left
// out of that validation, because indexing them would delay the Block.
func visibleToBlocks(d *spec.Document) bool {
	kind, _ := spec.LookupKind(d.GetKind()) // stored documents have known kinds
	return kind.MeshWide && kind.Name != spec.KindSegment || kind.MentionedAs == spec.MentionName
}

// validateBlock validates a Block as if it came from a file. It ignores problems in other documents, because
// the Block did not cause them.
func (a *Applier) validateBlock(st *state.State, b block) (*plan, error) {
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	k := b.doc.Key()
	before, there := old.Document(k)
	switch {
	case there && !before.ByOperator():
		return nil, apierr.Errorf(codes.AlreadyExists, "%s is already defined in its namespace's spec files; choose another name", k)
	case !heldByOperator(b.doc, a.cfg.Now()):
		return nil, apierr.Errorf(codes.InvalidArgument, "the Block's expiration time (until) is in the past")
	}
	if err := checkRoomForBlock(old, b.doc); err != nil {
		return nil, err
	}
	next := old.With([]*spec.Document{b.doc}, nil)
	check := func(around []*spec.Document) spec.Problems {
		around = slices.DeleteFunc(around, func(d *spec.Document) bool { return !visibleToBlocks(d) })
		around = append(around, suspendedOf(st, b.file)...)
		return spec.Join(b.problems, spec.CheckSubset([]*spec.Document{b.file}, around, st.TrustDomain()))
	}
	if len(check(old.Dependencies(b.file))) > 0 {
		// Check again with all documents, so that hints can suggest similar names.
		if problems := check(old.Documents()); len(problems) > 0 {
			return nil, apierr.Invalid(problems)
		}
	}
	var puts []put
	canonical := spec.Canonical(b.doc)
	if !there || !bytes.Equal(spec.Canonical(before), canonical) {
		puts = append(puts, put{b.doc, canonical})
	}
	p, _, err := a.buildPlanWithinQuota(validation{}, st, parsedFiles{}, old, next, puts, nil)
	return p, err
}

// suspendedOf returns placeholder Workload documents that let Block b pass validation when it names a removed
// workload. A placeholder is returned only for a workload that still has suspended instances. An operator
// must be able to block such a workload, because its instances would otherwise resume if the workload were
// added back.
func suspendedOf(st *state.State, b *spec.Document) (out []*spec.Document) {
	for _, name := range b.GetBlock().GetWorkloads() {
		ref, err := spec.ParseRef(name, b.GetMetadata().GetNamespace())
		if err != nil {
			continue // validation reports the invalid name
		}
		for range st.SuspendedOf(ref.String()) {
			out = append(out, &spec.Document{Document: &ztv1.Document{
				ApiVersion: spec.APIVersion, Kind: spec.KindWorkload, Metadata: &ztv1.Metadata{Namespace: ref.Namespace, Name: ref.Name},
				Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{}},
			}})
			break
		}
	}
	return out
}

func (a *Applier) validateUnblock(st *state.State, k spec.Key) (*plan, error) {
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	before, there := old.Document(k)
	switch {
	case !there:
		return nil, apierr.Errorf(codes.NotFound, "%s not found", k)
	case !before.ByOperator():
		return nil, apierr.Errorf(codes.FailedPrecondition, "%s is defined in its namespace's spec files; remove it from those files and apply them", k)
	}
	deletes := []spec.Key{k}
	return a.buildPlan(validation{}, st, old, old.With(nil, deletes), nil, deletes)
}

// blockedAddresses returns a warning for each written Block that lists an email address where a sub claim belongs. It
// does not consult the logins, which the author may not be allowed to see.
func blockedAddresses(next *view.View, puts []put) (out spec.Problems) {
	for _, d := range puts {
		users := d.GetBlock().GetUsers()
		if p, ok := next.Index.Provider(users.GetProvider()); !ok || p.SubjectClaim != "" {
			continue
		}
		for i, subject := range users.GetSubjects() {
			if people.LooksLikeEmail(subject) {
				out = append(out, problemAt(d.Document, fmt.Sprintf("spec.users.subjects[%d]", i), spec.CodeBlockedAddress,
					fmt.Sprintf("%q looks like an email address, but a Block matches only the sub claim, so it may stop nobody", subject),
					"Unless the provider uses addresses as subjects, list the subject that \"ztctl session list\" shows."))
				break
			}
		}
	}
	return out
}
