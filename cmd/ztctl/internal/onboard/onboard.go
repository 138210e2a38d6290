// Package onboard generates the documents with which running applications join the mesh without a failed call: a
// Workload for each identity, and for each port a temporary Grant in learning mode and a temporary Exception.
//
// The work has three stages:
//
//   - A reader collects the input: kubernetes_manifests.go parses Kubernetes objects, kubernetes_api.go fetches them
//     from a cluster, and host.go lists the listening sockets of a machine.
//   - kubernetes_pods.go and host.go turn the input into applications, and protocol_detection.go chooses the protocol of
//     each port.
//   - documents.go combines the applications with the existing spec, and validates the result.
//
// On request, split.go first gives the controllers that share a service account their own accounts. The other split_
// files read the additional input, copy the accounts and their policy, and generate the patches.
//
// Existing policy is never replaced or widened. temporary_policy.go leaves the ports that have a policy alone,
// never_statements.go keeps new ports closed to the callers that an Assertion rules out, port_changes.go changes the
// ports of existing Workloads, implicit_ports.go preserves the meaning of the documents that refer to such a Workload,
// and overwrite_check.go checks output that was generated without the existing spec.
package onboard

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/unchecked"
)

// Options are the settings that apply to every kind of input.
type Options struct {
	// Namespaces lists the namespaces to onboard. For Kubernetes, the default is every namespace that has pods.
	Namespaces []string
	// Cluster is the name of the Kubernetes cluster in the spec. By default, it is taken from the existing spec.
	Cluster string
	// Calls lists other namespaces of the mesh that the applications call.
	Calls []string
	// Ports overrides or adds ports.
	Ports []PortSetting
	// Peers replaces the address ranges of the Exceptions.
	Peers []string
	// Owner is the owner of the Exceptions. The default is the name of the namespace.
	Owner string
	// Renew moves the expiration of existing temporary documents to Until, unless a permanent policy has replaced them.
	Renew bool
	// Reopen is empty, ReopenOutside or ReopenAll.
	Reopen string
	// SplitAccounts gives each controller that shares a service account an account of its own.
	SplitAccounts bool
	// Now is the current time, and Until is the expiration time of new temporary documents.
	Now, Until time.Time
	// Online reports whether the caller could read the servers' documents, and Stored contains those documents.
	Online bool
	Stored []*spec.Document
	// Copied reports whether Stored comes from files, which may be incomplete or out of date.
	Copied bool
}

// The values of Options.Reopen, which adds temporary documents even for ports that already have a policy.
const (
	ReopenOutside = "outside" // only Exceptions
	ReopenAll     = "all"     // Grants and Exceptions
)

// A Level ranks a Note. Results list their notes in the order of the constants.
type Level string

// The levels of notes.
const (
	Warning Level = "warning" // calls can fail unless the user acts
	Guess   Level = "guess"   // the input lacks a fact, so the documents use the safe choice
	Info    Level = "note"
)

// A Note tells the user something that the documents do not show.
type Note struct {
	Level   Level  `json:"level"`
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
}

func (n Note) String() string {
	if n.Hint == "" {
		return fmt.Sprintf("%s: %s", n.Level, n.Message)
	}
	return fmt.Sprintf("%s: %s; %s", n.Level, n.Message, n.Hint)
}

// Result is the outcome of onboarding.
type Result struct {
	// Namespaces lists the onboarded namespaces. For Kubernetes, these are the namespaces of the pods.
	Namespaces []string
	// Documents contains the documents to apply, in the order in which to apply them.
	Documents []*spec.Document
	// Added and Changed count the documents that differ from the existing spec.
	Added, Changed int
	// Direct reports whether the documents must be applied with ztctl, because no cluster owns their namespaces.
	Direct bool
	// Mark holds the comment lines that precede documents which were generated without reading the existing spec itself.
	Mark string
	// marksObjects is true if each document also needs a mark of its own, because kubectl drops comments.
	marksObjects bool
	// Until is the earliest expiration time of the active temporary documents, or zero if there are none.
	Until time.Time
	Notes []Note
	// Joined reports whether the applications have running pods, all of which have a sidecar.
	Joined bool
	// Accounts lists the new service accounts, and Files holds the files that switch the pods to them.
	Accounts []Account
	Files    []spec.File
}

// DocumentNamespaces returns the namespaces of the documents.
func (r *Result) DocumentNamespaces() []string {
	var out []string
	for _, d := range r.Documents {
		out = append(out, d.Ref().Namespace)
	}
	return sortedSet(out)
}

// YAML returns the documents as one file.
func (r *Result) YAML() string {
	texts := make([]string, len(r.Documents))
	for i, d := range r.Documents {
		if r.marksObjects {
			d = unchecked.Mark(d)
		}
		texts[i] = spec.YAML(d)
	}
	return r.Mark + strings.Join(texts, "---\n")
}

// An Error is a problem with the input that the user can fix.
type Error struct{ Message, Hint string }

func (e *Error) Error() string { return e.Message }

func errorf(hint, format string, args ...any) error {
	return &Error{fmt.Sprintf(format, args...), hint}
}

// notes collects the notes of one run.
type notes []Note

func (ns *notes) add(level Level, hint, format string, args ...any) {
	*ns = append(*ns, Note{level, fmt.Sprintf(format, args...), hint})
}

// sorted returns the distinct notes with the most important level first.
func (ns notes) sorted() []Note {
	rank := func(n Note) int { return slices.Index([]Level{Warning, Guess, Info}, n.Level) }
	out, seen := []Note{}, map[Note]bool{}
	for _, n := range ns {
		if !seen[n] {
			out, seen[n] = append(out, n), true
		}
	}
	slices.SortStableFunc(out, func(a, b Note) int { return cmp.Compare(rank(a), rank(b)) })
	return out
}

// maxListed limits the number of names in one note.
const maxListed = 6

func sortedSet(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }
