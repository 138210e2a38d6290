package main

import (
	"io"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// skippedInput is a file or directory that an import found but did not read.
type skippedInput struct {
	File   string `json:"file"`
	Reason string `json:"reason"`
}

// readImported reads the input files of an import, and prints the names of the files that it skips. It adds the
// skipped files that may contain policies to f.Unread.
func (a *app) readImported(product string, f *importFlags) (files []spec.File, skipped []skippedInput, err error) {
	reader := &specReader{stdin: a.in, visited: map[string]bool{}, alsoRead: func(name string) bool {
		return importer.IsTerraform(name) || product == importer.Consul && strings.EqualFold(filepath.Ext(name), ".hcl")
	}}
	for _, path := range f.paths {
		if err = reader.readPath(path); err != nil {
			break
		}
	}
	const maxOthers = 20
	skipped, others := []skippedInput{}, 0
	for _, s := range reader.skipped {
		if reader.visited[s.realPath] {
			continue
		}
		skipped = append(skipped, skippedInput{s.name, s.reason})
		if mayHavePolicies(s.realPath) {
			f.Unread = append(f.Unread, s.name)
		} else if others++; others > maxOthers {
			continue
		}
		a.note("skipped %s because %s", printable(s.name), s.reason)
	}
	if others > maxOthers {
		a.note("skipped %s without any mention of a policy; use -o json to list them", phrase.Count(others-maxOthers, "more file", "more files"))
	}
	return reader.files, skipped, err
}

// mayHavePolicies reports whether a skipped file mentions a kind of policy or cannot be read. It ignores Markdown.
func mayHavePolicies(path string) bool {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || strings.EqualFold(filepath.Ext(path), ".md") {
		return false
	}
	f, err := os.Open(path)
	if err != nil {
		return true
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(f, unicode.BOMOverride(transform.Nop)), maxSpecBytes))
	return err != nil || importer.MayHavePolicies(text)
}
