package app

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// FixProblems is the hint that follows a list of a spec's problems.
const FixProblems = "each line shows the location of a problem and its code; run \"ztctl help CODE\" to learn more about a code"

// LoadSpec reads the files as a complete spec, and returns their documents and a policy index. It prints
// every problem that it finds.
func (a *App) LoadSpec(paths []string) ([]*spec.Document, *policy.Index, error) {
	files, err := a.ReadSpec(paths)
	if err != nil {
		return nil, nil, err
	}
	docs, problems, err := a.parseComplete(files)
	if err != nil {
		return nil, nil, err
	}
	if err := a.RejectProblems(spec.Join(problems, spec.Check(docs, ""))); err != nil {
		return nil, nil, err
	}
	return docs, NewIndex(docs), nil
}

// RejectProblems prints a spec's problems, and returns an error if there are any.
func (a *App) RejectProblems(problems spec.Problems) error {
	if len(problems) == 0 {
		return nil
	}
	a.PrintProblems(problems)
	return cli.WithHint(errors.New(phrase.Count(len(problems), "problem", "problems")), FixProblems)
}

// AnyTrustDomain is a placeholder trust domain for specs without a Mesh document. Any value works, because
// the verdicts of such a spec do not depend on the trust domain.
const AnyTrustDomain = "mesh.invalid"

// NewIndex builds a policy index from docs.
func NewIndex(docs []*spec.Document) *policy.Index {
	return policy.New(cmp.Or(spec.MeshOf(docs).GetTrustDomain(), AnyTrustDomain), docs)
}

// MaxSpecBytes is the server's limit on the total size of the files in one apply.
const MaxSpecBytes = 64 << 20

// specExtensions lists the file name extensions of spec files, in lower case.
var specExtensions = []string{".yaml", ".yml", ".json"}

// ErrNoSpecFiles reports that a directory given with -f has no spec files.
var ErrNoSpecFiles = errors.New("no spec files")

// ErrNoDocuments reports that the spec files are all empty.
var ErrNoDocuments = errors.New("the files contain no documents")

// FileFlag adds the repeatable flag -f.
func FileFlag(cmd *cobra.Command, paths *[]string, required bool) {
	cmd.Flags().StringArrayVarP(paths, "file", "f", nil, "spec `FILE`, directory (read recursively) or - for stdin; repeatable")
	if required {
		if err := cmd.MarkFlagRequired("file"); err != nil {
			panic(err) // the flag is defined above
		}
	}
}

// ParseSpec reads and parses the files given with -f, and returns them in a form that the servers accept. It prints a
// note for each file that is empty or contains only comments, because applying such a file silently removes the
// documents that the file previously contained.
func (a *App) ParseSpec(paths []string) ([]spec.File, []*spec.Document, spec.Problems, error) {
	files, err := a.ReadSpec(paths)
	if err != nil {
		return nil, nil, nil, err
	}
	converted, docs, problems, err := a.ParseFiles(files)
	if len(problems) > 0 && gatewayapi.InFiles(files) {
		err = cli.WithHint(errors.New("the files have Gateway API objects, which this command does not accept"),
			"apply them with kubectl, after a review with \"ztctl plan\"")
	}
	return converted, docs, problems, err
}

// ParseFiles is like ParseSpec for files that have already been read.
func (a *App) ParseFiles(files []spec.File) ([]spec.File, []*spec.Document, spec.Problems, error) {
	done := a.ShowElapsed("reading " + phrase.Count(len(files), "file", "files"))
	files, docs, problems := a.ParseDocuments(files)
	done()
	if len(problems) > 0 {
		return files, docs, problems, nil
	}
	if len(docs) == 0 {
		return nil, nil, nil, cli.WithHint(ErrNoDocuments, "run \"ztctl init\" to create a starter spec")
	}
	hasDocument, byOperator := map[string]bool{}, map[string]int{} // keyed by file name
	for _, d := range docs {
		name, _, _ := d.At("")
		if hasDocument[name] = true; d.ByOperator() {
			byOperator[name]++
		}
	}
	for _, f := range files {
		if n := len(operatorMark.FindAllIndex(f.Content, -1)) - byOperator[f.Name]; n > 0 && isJSON(f.Content) {
			a.Note("skipped %s in %s that \"ztctl block\" or an approval created; an apply neither creates nor removes such documents",
				phrase.Count(n, "document", "documents"), Printable(f.Name))
		}
		switch {
		case hasDocument[f.Name]:
		case len(bytes.TrimSpace(f.Content)) == 0:
			a.Note("%s is empty; applying it removes any documents that the file previously contained", Printable(f.Name))
		default:
			a.Note("%s contains no documents", Printable(f.Name))
		}
	}
	return files, docs, nil, nil
}

// ParseDocuments is like ParseFiles, but accepts files without documents and prints nothing.
func (a *App) ParseDocuments(files []spec.File) ([]spec.File, []*spec.Document, spec.Problems) {
	restore := SaveMemory()
	converted, unreadable := gatewayapi.SpecFiles(files)
	restore()
	if len(unreadable) > 0 {
		return files, nil, unreadable // a server rejects the original files too, but might accept the readable part
	}
	docs, problems := a.Parsed.ParseBy(converted, parallel.Each)
	return converted, docs, problems
}

// operatorMark matches the JSON form of the annotation for which the parser skips a listed document.
var operatorMark = regexp.MustCompile(`"` + regexp.QuoteMeta(spec.OperatorAnnotation) + `"\s*:\s*"` + spec.OperatorValue + `"`)

// isJSON reports whether text begins like a JSON array or object.
func isJSON(text []byte) bool {
	text = bytes.TrimSpace(text)
	return len(text) > 0 && (text[0] == '[' || text[0] == '{')
}

// ReadSpec reads the files given with -f. For a directory, it reads every *.yaml, *.yml and *.json file in
// name order, descending into subdirectories and following symbolic links. An unreadable file is an error,
// because skipping the file would cause an apply to remove the file's documents from the cluster.
func (a *App) ReadSpec(paths []string) ([]spec.File, error) {
	return a.readYAMLFiles(paths, looksLikeSpec)
}

// ReadManifests is like ReadSpec, but for Kubernetes manifests.
func (a *App) ReadManifests(paths []string) ([]spec.File, error) {
	return a.readYAMLFiles(paths, func(path string) bool { return startsWith(path, documentStart.Match) })
}

// SaveMemory makes the garbage collector work harder above 448 MiB, until the result is called. Parsing dense manifests
// leaves so much garbage that the heap would otherwise grow to twice its live size.
func SaveMemory() (restore func()) {
	limit := debug.SetMemoryLimit(-1)
	debug.SetMemoryLimit(min(limit, 448<<20))
	return func() { debug.SetMemoryLimit(limit) }
}

// readYAMLFiles reads YAML and JSON files, and prints a note for each skipped file that the user probably wanted.
func (a *App) readYAMLFiles(paths []string, wanted func(path string) bool) ([]spec.File, error) {
	files, skipped, err := a.ReadFiles(paths, nil)
	if err != nil {
		return nil, err
	}
	for _, s := range skipped {
		if wanted(s.RealPath) {
			a.Note("skipped %s because %s", Printable(s.Name), s.Reason)
		}
	}
	return files, nil
}

// ReadFiles reads the files that ReadSpec would read, and the files in directories that alsoRead selects, which may be
// nil. It also returns the files that it skipped. After an error, both lists hold the files found before the error.
func (a *App) ReadFiles(paths []string, alsoRead func(name string) bool) (files []spec.File, skipped []SkippedFile, err error) {
	r := &specReader{stdin: a.In, visited: map[string]bool{}, alsoRead: alsoRead}
	for _, path := range paths {
		if err = r.readPath(path); err != nil {
			break
		}
	}
	return r.files, slices.DeleteFunc(r.skipped, func(s SkippedFile) bool { return r.visited[s.RealPath] }), err
}

// specReader collects spec files. It reads each file once, even if several paths or symbolic links refer to
// the file.
type specReader struct {
	stdin    io.Reader
	alsoRead func(name string) bool // selects more files in directories; may be nil
	files    []spec.File
	bytes    int
	found    int             // number of spec files found, including duplicates
	root     string          // resolved path of the directory given with -f
	visited  map[string]bool // resolved paths of files and directories
	skipped  []SkippedFile
}

// SkippedFile is a file or subdirectory that was found in a spec directory but was not read, because of its name or the name
// of its directory.
type SkippedFile struct{ Name, RealPath, Reason string }

// readPath reads the file or directory given by one -f flag.
func (r *specReader) readPath(path string) error {
	if path == "-" {
		return r.add("stdin", r.stdin)
	}
	info, err := os.Stat(path)
	switch {
	case path == "":
		return cli.WithHint(errors.New("the path given with -f is empty"), "check for an unset or empty shell variable")
	case err != nil:
		return err
	case !info.IsDir():
		return r.readFile(path, RealPath(path))
	}
	r.root = RealPath(path)
	if r.visited[r.root] {
		return nil
	}
	before := r.found
	if err := r.readDir(path, r.root); err != nil {
		return err
	}
	if r.found == before {
		return cli.WithHint(fmt.Errorf("%s contains %w", path, ErrNoSpecFiles), "spec file names must end in .yaml, .yml or .json")
	}
	return nil
}

// RealPath returns a file's absolute path with symbolic links resolved. If the links cannot be resolved, as
// for a pipe in /dev/fd, it returns the unresolved absolute path.
func RealPath(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		return real
	}
	return path
}

// readDir reads the spec files in a directory and its subdirectories.
func (r *specReader) readDir(name, real string) error {
	if r.visited[real] {
		return nil
	}
	r.visited[real] = true
	entries, err := os.ReadDir(name)
	if err != nil {
		return unreadable(err)
	}
	for _, e := range entries {
		if err := r.readEntry(filepath.Join(name, e.Name()), filepath.Join(real, e.Name()), e); err != nil {
			return err
		}
	}
	return nil
}

func unreadable(err error) error {
	return cli.WithHint(err, "make this path readable, or list the files to read with -f; ztctl does not skip "+
		"unreadable paths because an apply would then remove their documents")
}

// readEntry reads a directory entry if the entry is a subdirectory or a spec file.
func (r *specReader) readEntry(name, real string, e fs.DirEntry) error {
	hidden, mode := strings.HasPrefix(e.Name(), "."), e.Type()
	if mode&fs.ModeSymlink != 0 {
		info, err := os.Stat(name)
		switch {
		case err == nil:
			real, mode = RealPath(name), info.Mode()
		case !hidden:
			return cli.WithHint(fmt.Errorf("cannot follow symbolic link %s: %w", name, err), "restore the link's target, or remove the link")
		}
	}
	switch {
	case hidden && mode.IsDir():
		if e.Name() != ".git" {
			r.skipped = append(r.skipped, SkippedFile{name, real, "its name begins with a dot"})
		}
		r.skipHiddenDir(name)
	case mode.IsDir():
		if strings.HasPrefix(r.root, strings.TrimSuffix(real, string(filepath.Separator))+string(filepath.Separator)) {
			r.skipped = append(r.skipped, SkippedFile{name, real, "it links to a directory that contains the input directory"})
			return nil
		}
		return r.readDir(name, real)
	case hidden:
		r.skipped = append(r.skipped, SkippedFile{name, real, "its name begins with a dot"})
	case !r.reads(name):
		r.skipped = append(r.skipped, SkippedFile{name, real, "its name does not end in .yaml, .yml or .json"})
	case !mode.IsRegular():
		return cli.WithHint(fmt.Errorf("%s is not a regular file", name), "remove the file, or name it explicitly with -f to read it anyway")
	default:
		return r.readFile(name, real)
	}
	return nil
}

// skipHiddenDir records the spec files below a hidden directory (one whose name begins with a dot) as
// skipped, without reading them. It ignores .git and any directory that cannot be listed.
func (r *specReader) skipHiddenDir(dir string) {
	_ = filepath.WalkDir(dir, func(name string, e fs.DirEntry, err error) error {
		switch {
		case err != nil || e.Name() == ".git":
			return fs.SkipDir
		case e.Type().IsRegular() && r.reads(name):
			r.skipped = append(r.skipped, SkippedFile{name, RealPath(name), "its directory name begins with a dot"})
		}
		return nil
	})
}

// reads reports whether r reads the files in a directory that have the given name.
func (r *specReader) reads(name string) bool {
	return HasSpecEnding(name) || r.alsoRead != nil && r.alsoRead(name)
}

// HasSpecEnding reports whether a file name has the extension of a spec file.
func HasSpecEnding(name string) bool {
	return slices.Contains(specExtensions, strings.ToLower(filepath.Ext(name)))
}

func (r *specReader) readFile(name, real string) error {
	r.found++
	if r.visited[real] {
		return nil
	}
	r.visited[real] = true
	f, err := os.Open(name)
	if err != nil {
		return unreadable(err)
	}
	defer f.Close()
	return r.add(name, f)
}

// The add method reads a file and appends it to r.files. The file must be encoded in UTF-8, or in UTF-16 with
// a byte order mark. UTF-16 is accepted because some Windows tools write it.
func (r *specReader) add(name string, from io.Reader) error {
	text := transform.NewReader(from, unicode.BOMOverride(transform.Nop))
	content, err := io.ReadAll(io.LimitReader(text, int64(MaxSpecBytes-r.bytes)+1))
	if err != nil {
		return fmt.Errorf("reading %s: %w", name, err)
	}
	if r.bytes += len(content); r.bytes > MaxSpecBytes {
		return fmt.Errorf("the total size of the files exceeds %d MiB", MaxSpecBytes>>20)
	}
	r.files = append(r.files, spec.File{Name: name, Content: content})
	return nil
}

// documentStart matches file content that begins with a top-level key of a spec document, such as apiVersion.
// Comments, blank lines and "---" separators may precede the key.
var documentStart = regexp.MustCompile(`\A(?:\s*(?:(?:#|---).*)?\n)*[\s[{"]*(?:apiVersion|kind|metadata|spec|documents?)"?\s*:`)

// looksLikeSpec reports whether a file begins like a ztmesh document.
func looksLikeSpec(path string) bool {
	return startsWith(path, func(head []byte) bool {
		return documentStart.Match(head) && bytes.Contains(head, []byte(spec.APIVersion))
	})
}

// startsWith reports whether the path is a regular file and the callback accepts the file's first bytes.
func startsWith(path string, test func(head []byte) bool) bool {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return false
	}
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	const headSize = 4 << 10
	head, err := io.ReadAll(io.LimitReader(transform.NewReader(f, unicode.BOMOverride(transform.Nop)), headSize))
	return err == nil && test(head)
}

// CheckOneStdin returns an error if "-" (stdin) appears more than once in the file lists.
func CheckOneStdin(lists ...[]string) error {
	all := slices.Concat(lists...)
	if i := slices.Index(all, "-"); i >= 0 && slices.Contains(all[i+1:], "-") {
		return cli.WithHint(errors.New("stdin can be read only once"), "pass - only once, and use file names for the other inputs")
	}
	return nil
}

// FilesToProto converts spec files for a request to a server.
func FilesToProto(files []spec.File) []*ztv1.File {
	var out []*ztv1.File
	for _, f := range files {
		out = append(out, &ztv1.File{Name: f.Name, Content: f.Content})
	}
	return out
}

// LeftBehindText returns a notice about namespaces that no longer appear in the spec files. The notice lists
// the namespaces and explains how to delete their documents.
func (a *App) LeftBehindText(namespaces []*ztv1.LeftBehind) string {
	if len(namespaces) == 0 {
		return ""
	}
	var b strings.Builder
	var names []string
	for _, l := range namespaces {
		names = append(names, l.Namespace)
		fmt.Fprintf(&b, "namespace %s is no longer in the files; its %s active\n", l.Namespace, phrase.Count(int(l.Documents), "document remains", "documents remain"))
	}
	fmt.Fprintf(&b, "hint: to empty the namespace, run %s\n", a.ForSameCluster("ztctl", "apply", "--empty", strings.Join(names, ",")))
	return b.String()
}
