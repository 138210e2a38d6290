// Package catalog lists the names that a ztctl command line can refer to, such as workloads and contexts. Shell
// completion offers these names, and a command that is given another name prints a warning with a suggestion.
//
// All names come from the user's own files, or from the list methods of the admin API, which are called with the user's
// credential. The package therefore reveals no name that the user cannot list. It ignores every error, because neither
// a completion nor a warning is worth failing a command for.
package catalog

import (
	"context"
	"io"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Kind describes the values of an argument or a flag. The zero Kind is free text.
type Kind struct {
	noun      string // in warnings
	list      lister // the names to offer
	also      lister // further valid names, which are not offered
	qualified bool   // the names have the form NAMESPACE/NAME, and the user may omit the namespace
	substring bool   // a value is valid if it is part of a name
	partial   bool   // valid names may be missing from the list, so a warning needs a suggestion
	// part returns the name in a value, or "" if there is nothing to check. If it is nil, the value is the name.
	part func(s *source, value string) string
	// pick, if set, returns the real Kind, which depends on the preceding arguments.
	pick func(args []string) Kind

	check    check
	repeated bool // as the last argument, the Kind also describes all further arguments
	files    bool // the shell completes file names
}

// A lister returns names. A tab and a description may follow each name. If the namespace is not empty, the lister may
// omit the names of other namespaces.
type lister func(s *source, namespace string) ([]string, error)

// A check specifies when an unknown name causes a warning.
type check int

const (
	always check = iota
	afterFailure
	never
)

// Target returns the Kind for a command that rejects an unknown name by itself, or that removes the named thing. The
// name is checked only if the command fails, in order to add a suggestion.
func (k Kind) Target() Kind {
	k.check = max(k.check, afterFailure)
	return k
}

// Unchecked returns the Kind for a command that accepts new names, or that makes its own suggestions. The existing
// names are only offered.
func (k Kind) Unchecked() Kind {
	k.check = never
	return k
}

// Stored returns the Kind for a name that refers to the cluster, although the command reads files.
func (k Kind) Stored() Kind {
	list := k.list
	k.list = func(s *source, namespace string) ([]string, error) {
		defer func(paths []string) { s.paths = paths }(s.paths)
		s.paths = nil
		return list(s, namespace)
	}
	return k
}

// Repeated returns the Kind for a last argument that can be given several times.
func (k Kind) Repeated() Kind {
	k.repeated = true
	return k
}

// argument returns the Kind of the argument that follows the given ones.
func argument(kinds []Kind, before []string) (k Kind) {
	if len(before) < len(kinds) {
		k = kinds[len(before)]
	} else if last := len(kinds) - 1; last >= 0 && kinds[last].repeated {
		k = kinds[last]
	}
	if k.pick != nil {
		return k.pick(before)
	}
	return k
}

// A source reads the names for one completion, or for the warnings of one command.
type source struct {
	*app.App // has no streams, so that nothing is printed or asked
	ctx      context.Context
	stale    bool     // any server may respond
	offline  bool     // no server may be contacted
	paths    []string // the command's spec files, which replace the cluster's documents

	client *client.Client   // nil until it is needed
	parsed []*spec.Document // caches the documents in the files
}

// newSource returns a source for a command whose flags have been parsed. The caller must close it.
func newSource(ctx context.Context, a *app.App, cmd *cobra.Command) *source {
	quiet := *a
	quiet.In, quiet.Out, quiet.Err, quiet.Browse, quiet.Progress = nil, io.Discard, io.Discard, nil, false
	s := &source{App: &quiet, ctx: ctx}
	s.stale, _ = cmd.Flags().GetBool("stale") // most commands lack these flags
	s.paths, _ = cmd.Flags().GetStringArray("file")
	return s
}

func (s *source) close() {
	if s.client != nil {
		s.client.Close()
	}
}

// connect returns a client. Unlike a command, it neither logs in nor renews a credential.
func (s *source) connect() (_ *client.Client, err error) {
	if s.client == nil {
		if s.offline || s.NeedsLogin() {
			return nil, os.ErrPermission
		}
		s.client, err = s.Connect()
	}
	return s.client, err
}

// documents returns the documents of some kinds. It may omit those outside the namespace.
func (s *source) documents(namespace string, kinds ...string) (docs []*spec.Document, err error) {
	if len(s.paths) > 0 {
		docs, err = s.documentsInFiles()
		return slices.DeleteFunc(docs, func(d *spec.Document) bool { return !slices.Contains(kinds, d.GetKind()) }), err
	}
	c, err := s.connect()
	if err != nil {
		return nil, err
	}
	for _, kind := range kinds {
		resp, err := s.Reader(c).Documents(s.ctx, &ztv1.ListDocumentsRequest{Kind: kind, Namespace: namespace, Stale: s.stale})
		if err != nil && kind != spec.KindEdgeGateway { // older servers reject that kind
			return nil, err
		}
		for _, d := range resp.GetDocuments() {
			docs = append(docs, &spec.Document{Document: d.Document})
		}
	}
	return docs, s.ctx.Err()
}

// documentsInFiles parses the command's spec files. It does not read stdin or a pipe, which could block.
func (s *source) documentsInFiles() (_ []*spec.Document, err error) {
	if s.parsed == nil {
		for _, path := range s.paths {
			if info, err := os.Stat(path); err != nil || path == "-" || !info.IsDir() && !info.Mode().IsRegular() {
				return nil, os.ErrInvalid
			}
		}
		_, s.parsed, _, err = s.ParseSpec(s.paths)
	}
	return slices.Clone(s.parsed), err
}
