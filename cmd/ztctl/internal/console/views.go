package console

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// views implements the routes in console.proto.
type views struct {
	consolev1.UnimplementedConsoleServiceServer
	cfg     Config
	cluster *cluster
	api     ztv1.AdminServiceClient
	reader  clusterread.Reader
	cache   cache
	latest  atomic.Pointer[snapshot]
}

// liveAge is how long live data, such as traffic and proxy status, is shared between requests.
const liveAge = 2 * time.Second

// snapshot is one version of the spec. It is immutable.
type snapshot struct {
	source       *client.Client
	version      string    // see versionOf
	specRevision uint64    // the revision at which the documents were read
	expires      time.Time // when a document expires; zero if none does
	docs         []*spec.Document
	byKey        map[spec.Key]*spec.Document
	index        *policy.Index
	access       *access
}

func newSnapshot(info *ztv1.GetServerInfoResponse, stored *ztv1.ListDocumentsResponse, now time.Time) *snapshot {
	s := &snapshot{version: versionOf(stored), specRevision: stored.Revision, byKey: map[spec.Key]*spec.Document{}}
	for _, d := range stored.Documents {
		doc := &spec.Document{Document: d.Document}
		s.docs, s.byKey[doc.Key()] = append(s.docs, doc), doc
	}
	s.index, _ = policy.New(info.TrustDomain, s.docs).WithDefaultRouting(info.DefaultRouting).WithoutExpired(now)
	if next, ok := s.index.NextChange(now); ok {
		s.expires = next
	}
	for _, d := range s.docs { // NextChange omits a grant that expires outside its time windows
		if until := d.GetGrant().GetUntil().AsTime(); until.After(now) && (s.expires.IsZero() || until.Before(s.expires)) {
			s.expires = until
		}
	}
	s.access = newAccess(s, now)
	return s
}

// versionOf identifies a version of the spec by the revisions of its namespaces. The cluster's own revision is not
// suitable, because it also increases whenever an instance joins or leaves.
func versionOf(page *ztv1.ListDocumentsResponse) string { return fmt.Sprint(page.Namespaces) }

// document returns the document of a kind that has the given namespace/name, or nil if there is none.
func (s *snapshot) document(kind, name string) *spec.Document {
	ref, _ := spec.ParseRef(name, "")
	return s.byKey[spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}]
}

// state is the spec and the user's role at the time of a request.
type state struct {
	*snapshot
	revision  uint64 // the cluster's latest revision
	user      *ztv1.AdminInfo
	staleness *ztv1.Staleness
}

// sees reports whether the user may read the traffic from or to a namespace.
func (s state) sees(namespace string) bool {
	return s.user.GetRole() != "editor" || slices.Contains(s.user.Namespaces, namespace)
}

// probeTimeout limits the first attempt to reach a server.
const probeTimeout = 3 * time.Second

// head is the part of the cluster's state that is cheap enough to read for every request.
type head struct {
	source *client.Client
	info   *ztv1.GetServerInfoResponse
	page   *ztv1.ListDocumentsResponse // has the latest revisions, but not all documents
}

func (v *views) head(ctx context.Context) (head, error) {
	source := v.cluster.current()
	// The client leaves an unresponsive server only after a call to it has timed out. A short first attempt
	// therefore moves all following calls to another server.
	probe, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	info, err := v.api.GetServerInfo(probe, &ztv1.GetServerInfoRequest{})
	if status.Code(err) == codes.DeadlineExceeded {
		info, err = v.api.GetServerInfo(ctx, &ztv1.GetServerInfoRequest{})
	}
	if err != nil {
		return head{}, err
	}
	page, err := v.api.ListDocuments(ctx, &ztv1.ListDocumentsRequest{PageSize: 1})
	return head{source, info, page}, err
}

// state returns the current state.
func (v *views) state(ctx context.Context) (state, error) {
	h, err := v.head(ctx)
	if err != nil {
		return state{}, err
	}
	return v.stateAt(ctx, h)
}

// stateAt completes a head. It downloads the spec only if the spec has changed.
func (v *views) stateAt(ctx context.Context, h head) (_ state, err error) {
	s := v.latest.Load()
	if s == nil || s.source != h.source || s.version != versionOf(h.page) || !s.expires.IsZero() && !time.Now().Before(s.expires) {
		s, err = cached(ctx, v, "spec "+versionOf(h.page), 0, func(ctx context.Context) (*snapshot, error) {
			stored, err := v.reader.Documents(ctx, &ztv1.ListDocumentsRequest{})
			if err != nil {
				return nil, err
			}
			s := newSnapshot(h.info, stored, time.Now())
			s.source = h.source
			v.latest.Store(s)
			return s, nil
		})
	}
	return state{s, h.page.Revision, h.info.You, h.page.Staleness}, err
}

// GetSession implements ConsoleService.GetSession.
func (v *views) GetSession(ctx context.Context, _ *consolev1.GetSessionRequest) (*consolev1.GetSessionResponse, error) {
	h, err := v.head(ctx)
	if err != nil {
		return nil, err
	}
	info := h.info
	if h.page.Staleness != nil {
		info.Leader = "" // the server may still name the leader that it has lost
	}
	return &consolev1.GetSessionResponse{
		User: info.You.GetName(), Role: info.You.GetRole(), Namespaces: info.You.GetNamespaces(), Expires: info.You.GetExpires(),
		Context: v.cluster.current().Context().Name, TrustDomain: info.TrustDomain, Version: v.cfg.Version, Flags: v.cfg.Flags,
		Server: info.Server, ServerVersion: info.Version, Leader: info.Leader, Revision: h.page.Revision, Staleness: h.page.Staleness,
	}, nil
}
