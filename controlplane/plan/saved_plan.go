package plan

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// savedFormat is the format version that Save writes. The format is listed in docs/development/formats.md.
const savedFormat = 1

// Saved holds the files and digests that are needed to apply a plan later.
type Saved struct {
	Format      int      `json:"format"`
	TrustDomain string   `json:"trustDomain,omitempty"` // empty if the plan was computed from files instead of a cluster
	Base        string   `json:"base"`                  // the Digest of the entire spec before the apply
	Result      string   `json:"result"`                // the Digest after the apply, excluding expiring Blocks created by "ztctl block"
	Files       []File   `json:"files"`
	Source      string   `json:"source"` // same as in ApplyRequest
	Merge       bool     `json:"merge,omitempty"`
	Emptied     []string `json:"emptied,omitempty"`
	// Unweighted replaces Base and Result if the spec has routes that the apply leaves as they are. Older versions ignore it.
	Unweighted *Digests `json:"unweighted,omitempty"`
}

// File is a spec file.
type File struct {
	Name    string `json:"name"`
	Content string `json:"content"`
}

// Save converts a change to a saved plan, which includes the spec files that the change came from.
func Save(c Change, files []spec.File, source string) *Saved {
	s := &Saved{Format: savedFormat, Base: Digest(c.Stored), Result: c.resultDigest(), Source: source, Merge: c.Merge, Emptied: c.Emptied}
	if c, found := c.withoutWeights(); found {
		s.Unweighted = &Digests{Digest(c.Stored), c.resultDigest()}
	}
	for _, f := range files {
		s.Files = append(s.Files, File{f.Name, string(f.Content)})
	}
	return s
}

// Load parses a JSON plan and returns the Saved value under its "apply" key.
func Load(text []byte) (*Saved, error) {
	var file struct {
		Apply *Saved `json:"apply"`
	}
	switch err := json.Unmarshal(text, &file); {
	case err != nil:
		return nil, fmt.Errorf("the file is not a JSON plan: %w", err)
	case file.Apply == nil:
		return nil, errors.New("the plan does not include the files to apply")
	case file.Apply.Format != savedFormat:
		return nil, fmt.Errorf("the plan uses format %d, but this version supports only format %d", file.Apply.Format, savedFormat)
	}
	return file.Apply, nil
}

// SpecFiles returns the files to apply.
func (s *Saved) SpecFiles() []spec.File {
	var out []spec.File
	for _, f := range s.Files {
		out = append(out, spec.File{Name: f.Name, Content: []byte(f.Content)})
	}
	return out
}

// These errors mean that a saved plan cannot be applied, because its effect would differ from the planned
// effect.
var (
	ErrApplied = errors.New("the plan has already been applied")
	ErrMoved   = errors.New("the spec has changed since the plan was created")
	ErrEdited  = errors.New("the files in the plan were modified after the plan was created")
)

// Verify checks that c matches the change that was planned. c must be the change that applying the saved
// files produces.
func (s *Saved) Verify(c Change) error {
	want := Digests{s.Base, s.Result}
	if s.Unweighted != nil {
		want = *s.Unweighted
		c, _ = c.withoutWeights()
	}
	switch stored := Digest(c.Stored); {
	case s.TrustDomain != "" && s.TrustDomain != c.TrustDomain:
		return fmt.Errorf("the plan was created for trust domain %s, but the cluster's trust domain is %s", s.TrustDomain, c.TrustDomain)
	case stored != want.Base && Digest(withoutTimedBlocks(c.Stored)) == want.Result:
		return ErrApplied
	case stored != want.Base:
		return ErrMoved
	case c.resultDigest() != want.Result:
		return ErrEdited
	case s.TrustDomain == "" && c.DefaultRouting == spec.RoutingAddress && c.dependsOnDefaultRouting():
		return errors.New(`the plan was computed from files and assumes "routing: name", but this cluster routes by address by default; ` +
			"create the plan against the cluster instead")
	}
	return nil
}

// dependsOnDefaultRouting reports whether the change edits the routing mode or a port's hosts while the
// cluster's default routing mode applies, either before or after the change.
func (c Change) dependsOnDefaultRouting() bool {
	result := c.Result()
	before, after := spec.MeshOf(c.Stored).GetRouting(), spec.MeshOf(result).GetRouting()
	if before != "" && after != "" {
		return false
	}
	stored := byKey(c.Stored)
	return before != after || slices.ContainsFunc(result, func(d *spec.Document) bool {
		old := stored[d.Key()]
		return old != nil && !maps.Equal(listedHosts(old), listedHosts(d))
	})
}

// listedHosts returns the entries of a Workload's hosts fields, as a set of port names and entries.
func listedHosts(d *spec.Document) map[[2]string]bool {
	out := map[[2]string]bool{}
	for _, p := range d.GetWorkload().GetServes() {
		for _, h := range p.GetHosts() {
			out[[2]string{p.GetName(), h}] = true
		}
	}
	return out
}

// resultDigest computes Saved.Result, which does not depend on the time of the apply.
func (c Change) resultDigest() string {
	c.Stored = withoutTimedBlocks(c.Stored)
	return Digest(c.Result())
}

// withoutTimedBlocks returns docs without the expiring Blocks that "ztctl block" creates. The digest of a
// saved plan's result omits these Blocks so that it does not depend on when the plan is applied: an apply
// keeps such a Block if it is still active, but removes it if it has expired.
func withoutTimedBlocks(docs []*spec.Document) []*spec.Document {
	return slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool { return d.ByOperator() && d.GetBlock().GetUntil() != nil })
}

// Digest returns a hash of a spec that does not depend on the order or formatting of its documents. It omits the Grants
// that approvals create. A plan already treats their originals as open, so an approval does not invalidate it.
func Digest(docs []*spec.Document) string {
	docs = slices.DeleteFunc(slices.Clone(docs), (*spec.Document).IsApproval)
	h := sha256.New()
	for _, d := range slices.SortedFunc(slices.Values(docs), func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) }) {
		canonical := spec.Canonical(d)
		h.Write(append(binary.AppendUvarint(nil, uint64(len(canonical))), canonical...))
	}
	return "sha256:" + hex.EncodeToString(h.Sum(nil))
}
