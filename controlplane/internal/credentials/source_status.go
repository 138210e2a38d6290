package credentials

import (
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Sources holds the problems that this server has with reading values from Vault and Kubernetes. The zero value is
// ready to use, and is safe for concurrent use.
type Sources struct {
	mu       sync.Mutex
	problems map[string]*ztv1.CredentialStatus // the elements are replaced, never modified
	failing  map[string]time.Time
}

// Report records why this server cannot read the value of a Credential ("namespace/name"). An empty problem removes
// the record. Editors of the Credential's namespace can read both texts, which must not contain the value.
func (s *Sources) Report(credential, problem, hint string) {
	s.update(credential, func(status *ztv1.CredentialStatus) { status.Problem, status.Hint = problem, hint })
}

// Unrestricted sets CredentialStatus.UnrestrictedSecret for a Credential.
func (s *Sources) Unrestricted(credential string, unrestricted bool) {
	s.update(credential, func(status *ztv1.CredentialStatus) { status.UnrestrictedSecret = unrestricted })
}

// Failing records since when a reported problem has kept a Credential's value from being updated. The zero time removes
// the record.
func (s *Sources) Failing(credential string, since time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if since.IsZero() {
		delete(s.failing, credential)
		return
	}
	if s.failing == nil {
		s.failing = map[string]time.Time{}
	}
	s.failing[credential] = since
}

// Failure returns the time that Failing recorded for a Credential, or the zero time, and the latest problem.
func (s *Sources) Failure(credential string) (since time.Time, problem string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failing[credential], s.problems[credential].GetProblem()
}

func (s *Sources) update(credential string, edit func(*ztv1.CredentialStatus)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	status := &ztv1.CredentialStatus{Credential: credential}
	proto.Merge(status, s.problems[credential])
	if edit(status); status.Problem == "" && !status.UnrestrictedSecret {
		delete(s.problems, credential)
		return
	}
	if s.problems == nil {
		s.problems = map[string]*ztv1.CredentialStatus{}
	}
	s.problems[credential] = status
}

// Problems returns the current problems in no particular order. The caller must not modify them.
func (s *Sources) Problems() []*ztv1.CredentialStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.problems))
}
