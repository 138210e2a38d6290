package spec

import (
	"fmt"
	"slices"
)

// File is a YAML or JSON file with any number of documents. A JSON file may also list the documents as
// `ztctl get -o json` or the REST API does.
type File struct {
	Name    string // used only in messages
	Content []byte
}

// Parse parses files strictly and returns the documents in file order. It reports duplicate documents and all
// problems that can be found within a single document. Use Check to validate the references between
// documents.
//
// If Parse reports problems, use the documents only as input to Check, which finds the remaining problems. An
// invalid document is included in the result if its kind, namespace and name are valid, so that Check does
// not also report references to that document.
func Parse(files []File) ([]*Document, Problems) {
	return ParseBy(files, func(n int, do func(i int)) {
		for i := range n {
			do(i)
		}
	})
}

// ParseBy is like Parse, but lets the caller parallelize the work by supplying a loop function. The call
// each(n, do) must invoke do(i) once for every i from 0 to n-1, and must return only after all invocations
// have finished. The invocations may run concurrently and in any order without affecting the result.
func ParseBy(files []File, each func(n int, do func(i int))) ([]*Document, Problems) {
	return (*ParseCache)(nil).ParseBy(files, each)
}

// ParseBy is like the function ParseBy, but reuses the valid documents of earlier calls.
func (c *ParseCache) ParseBy(files []File, each func(n int, do func(i int))) ([]*Document, Problems) {
	total := 0
	for _, f := range files {
		if total += len(f.Content); total > maxTotal {
			return nil, Problems{{
				Code: codeTooLarge, File: f.Name, Hint: hintOf(codeTooLarge),
				Message: fmt.Sprintf("the files exceed %d MiB in total", maxTotal>>20),
			}}
		}
	}
	p := &parser{byKey: map[Key]*Document{}, each: each, cache: c}
	for i, f := range files {
		p.addFile(i+1, f)
	}
	p.readPending()
	return p.documents, p.problems.capped()
}

// These limits set how much text is parsed in one batch. A batch is large enough to keep several CPUs busy,
// and small enough that little work is wasted if a problem stops parsing.
const (
	documentsPerPart = 32
	maxPendingParts  = 64
	maxPendingBytes  = 2 << 20
)

// parser is the state of ParseBy.
type parser struct {
	each  func(n int, do func(i int))
	cache *ParseCache

	pending      []pendingDocument
	pendingBytes int

	documentCount int // includes documents with problems
	documents     []*Document
	byKey         map[Key]*Document
	problems      Problems
	ignoreRestOf  int // 1-based number of the file whose remaining documents are ignored
}

// pendingDocument holds the text of a document and, after it has been parsed, the result.
type pendingDocument struct {
	documentText
	documentReader
	file     int  // 1-based number of the document's file
	endsFile bool // whether the rest of the file is ignored
}

// addFile queues the documents of a file for parsing.
func (p *parser) addFile(number int, f File) {
	if looksUTF16(f.Content) {
		d := pendingDocument{file: number, documentReader: documentReader{name: f.Name}, endsFile: true}
		d.add(codeUTF16, 1, 1, "", "", "the file is encoded as UTF-16 or UTF-32")
		p.pending = append(p.pending, d)
		return
	}
	queue := func(text documentText) bool {
		p.pending = append(p.pending, pendingDocument{documentText: text, file: number, documentReader: documentReader{name: f.Name}})
		if p.pendingBytes += len(text.text); p.pendingBytes >= maxPendingBytes || len(p.pending) == maxPendingParts*documentsPerPart {
			p.readPending()
		}
		return !p.ignores(number)
	}
	if !splitJSON(f.Content, queue) {
		splitDocuments(f.Content, queue)
	}
}

// ignores reports whether the remaining documents of a file are ignored.
func (p *parser) ignores(file int) bool { return p.problems.full() || p.ignoreRestOf == file }

// readPending parses the queued documents and collects the results in their original order.
func (p *parser) readPending() {
	parts := slices.Collect(slices.Chunk(p.pending, documentsPerPart))
	p.each(len(parts), func(i int) {
		paths := map[string]string{}
		for n := range parts[i] {
			if d := &parts[i][n]; !p.cache.load(d) {
				d.read(paths)
			}
		}
	})
	for i := range p.pending {
		if d := &p.pending[i]; !p.ignores(d.file) {
			p.cache.store(d)
			p.collect(d)
		}
	}
	clear(p.pending)
	p.pending, p.pendingBytes = p.pending[:0], 0
}

// collect adds a parsed document and its problems to the parser's results.
func (p *parser) collect(d *pendingDocument) {
	if d.text != nil {
		p.documentCount++
	}
	if d.isExportedRuntimeState() {
		d.doc, d.problems = nil, nil
	}
	if p.documentCount > maxDocuments && len(d.text) <= maxDocument {
		d.doc, d.problems, d.endsFile = nil, nil, true
		d.add(codeTooManyDocuments, d.line, 1, "", "", fmt.Sprintf("document %d exceeds the limit on the number of documents", p.documentCount))
	}
	p.problems = append(p.problems, d.problems...)
	if d.endsFile {
		p.ignoreRestOf = d.file
	}
	doc := d.doc
	if doc == nil {
		return
	}
	if first := p.byKey[doc.Key()]; first != nil {
		file, line, _ := first.At("")
		p.problems = append(p.problems, doc.newProblem(codeDuplicateDocument, "", "",
			"%s is already defined in %s, line %d", doc.Key(), file, line))
		return
	}
	p.byKey[doc.Key()] = doc
	p.documents = append(p.documents, doc)
}

// read parses the document. If the document exceeds a size limit, read reports the problem and skips both the
// document and the rest of its file. Such a file is not worth further work, because an oversized document is
// unlikely to be an honest mistake.
func (d *pendingDocument) read(paths map[string]string) {
	if d.text == nil {
		return
	}
	d.paths = paths
	if d.lacksPages {
		d.add(codeNotDocument, d.line, 1, "", "Request the next page with pageToken and append it to the file, or use \"ztctl get -o json\".",
			"the list has further pages, and applying only a part of it would delete the other documents")
	} else {
		d.endsFile = !d.readWithinLimits(d.documentText)
	}
	if d.indent > 0 {
		d.indentFirstLine()
	}
}

// documentReader reads one document.
type documentReader struct {
	name     string // file name
	doc      *Document
	problems Problems
	paths    map[string]string // interns field paths, so that documents share their memory
}

// add reports a problem at the given line and column of the file.
func (r *documentReader) add(code string, line, column int, path, hint, message string) {
	if !r.problems.full() {
		r.problems = append(r.problems, Problem{
			Code: code, File: r.name, Line: line, Column: column, Path: path, Message: message, Hint: chooseHint(code, hint),
		})
	}
}

// readWithinLimits parses the document and returns true. If the document exceeds a limit, it reports the
// limit and returns false.
func (r *documentReader) readWithinLimits(p documentText) bool {
	if len(p.text) > maxDocument {
		hint := ""
		if p.text[0] == '[' && !p.listed {
			hint = listHint
		}
		r.add(codeDocumentTooLarge, p.line, 1, "", hint, fmt.Sprintf("the document is larger than %d bytes", maxDocument))
		return false
	}
	switch separators, nesting := measure(p.text); {
	case separators > maxSeparators:
		r.add(codeTooManyValues, p.line, 1, "", "", fmt.Sprintf("the document has too many values: it contains %d line breaks and YAML punctuation characters, such as commas and colons", separators))
	case nesting > maxParseDepth:
		r.add(codeTooDeep, p.line, 1, "", "", fmt.Sprintf("brackets are nested %d levels deep", nesting))
	default:
		if !isBlank(p.text) {
			r.readText(p)
		}
		return true
	}
	return false
}

// readText parses the text of one document.
func (r *documentReader) readText(p documentText) {
	if bad, ok := checkText(p); !ok {
		r.add(bad.Code, bad.Line, bad.Column, "", "", bad.Message)
		return
	}
	if line := directiveLine(p.text); line >= 0 {
		r.add(codeTag, p.line+line, 1, "", "", "YAML directives are not allowed")
		return
	}
	root, err := parseYAML(resolveJSONEscapes(p.text))
	if err != nil {
		line, message := yamlError(err)
		r.add(codeNotYAML, p.line+max(line-1, 0), 0, "", missingQuotesHint(p.text, message), message)
		return
	}
	if root != nil {
		r.doc = r.decode(root, p.line-1)
	}
}

// ParseCache speeds up the parsing of several versions of a spec, which usually differ in few documents. Documents with
// the same text share their protobuf message, so they must not be modified. The zero value is ready to use, and a nil
// ParseCache caches nothing. A ParseCache is not safe for concurrent use.
type ParseCache struct {
	byText map[string]cachedDocument
}

type cachedDocument struct {
	doc  *Document
	line int // the first line of the document's text
}

// load reports whether the text of d is cached. If so, it sets d.doc to a document with the file and the lines of d.
func (c *ParseCache) load(d *pendingDocument) bool {
	if c == nil || d.indent > 0 { // the cached columns would be wrong
		return false
	}
	cached, ok := c.byText[string(d.text)]
	if ok {
		d.doc = &Document{Document: cached.doc.Document, file: d.name, positions: slices.Clone(cached.doc.positions)}
		for i := range d.doc.positions {
			d.doc.positions[i].line += int32(d.line - cached.line)
		}
	}
	return ok
}

// store caches a parsed document unless it has problems.
func (c *ParseCache) store(d *pendingDocument) {
	if c == nil || d.indent > 0 || d.doc == nil || len(d.problems) > 0 {
		return
	}
	if c.byText == nil {
		c.byText = map[string]cachedDocument{}
	}
	c.byText[string(d.text)] = cachedDocument{d.doc, d.line}
}
