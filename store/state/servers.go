package state

import (
	"fmt"
	"iter"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Server returns the server with the given ID.
func (s *State) Server(id string) (*logv1.Server, bool) { return s.servers.Get([]byte(id)) }

// Servers returns all registered servers, sorted by ID.
func (s *State) Servers() iter.Seq[*logv1.Server] { return values(s.servers) }

func (s *State) applyPutServer(v *logv1.Server) Result {
	if v.GetId() == "" {
		return Result{Err: fmt.Errorf("%w: a server requires an ID", ErrInvalid)}
	}
	if old, ok := s.Server(v.GetId()); ok && proto.Equal(old, v) {
		return Result{}
	}
	s.servers, _, _ = s.servers.Insert([]byte(v.GetId()), v)
	return Result{Changed: Changes{Servers: true}}
}

func (s *State) applyDeleteServer(id string) Result {
	servers, _, had := s.servers.Delete([]byte(id))
	if !had {
		return Result{Err: ErrNotFound}
	}
	anchors, _, anchored := s.anchors.Delete([]byte(id))
	jwtKeys, _, signed := s.jwtKeys.Delete([]byte(id))
	s.servers, s.anchors, s.jwtKeys = servers, anchors, jwtKeys
	return Result{Changed: Changes{Servers: true, Journals: anchored, Bundles: signed}}
}
