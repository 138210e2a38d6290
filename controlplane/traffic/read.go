package traffic

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// maxLine is the maximum size in bytes of a line or of a multiline JSON entry.
const maxLine = 16 << 20

var errTooLong = fmt.Errorf("the line or entry is longer than %d MiB; write one entry per line", maxLine>>20)

// Read parses a log, which may mix formats. It calls the "each" callback for every entry and the "unreadable"
// callback for every line that cannot be parsed. Line numbers start at 1. Read stops if reading the input
// fails or if the "each" callback returns an error.
func Read(in io.Reader, each func(e Entry, line int) error, unreadable func(line int, cause error)) error {
	text, err := decode(in)
	if err != nil {
		return err
	}
	r := &reader{in: text, each: each, unreadable: unreadable}
	for r.err == nil {
		line, err := r.next()
		switch {
		case errors.Is(err, errTooLong):
			unreadable(r.number, err)
		case err != nil:
		case !strings.Contains(line, `"`) && beginsIndented.MatchString(line):
			r.indented(line)
		default:
			r.line(line, r.number)
		}
	}
	if errors.Is(r.err, io.EOF) {
		return nil
	}
	return r.err
}

// unpackers maps the magic bytes of unsupported compression formats to commands that decompress them.
var unpackers = map[string]string{"\x28\xb5\x2f\xfd": "zstdcat", "\xfd7zX": "xzcat", "BZh": "bzcat", "PK\x03\x04": "unzip -p"}

// decode returns a reader for the UTF-8 text of a file. The file can be gzip-compressed, encoded in UTF-16,
// or start with a byte order mark.
func decode(in io.Reader) (*bufio.Reader, error) {
	b := bufio.NewReaderSize(in, 64<<10)
	head, err := b.Peek(4)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	for magic, command := range unpackers {
		if bytes.HasPrefix(head, []byte(magic)) {
			return nil, fmt.Errorf("gzip is the only supported compression format; decompress the file with %s", command)
		}
	}
	var fallback transform.Transformer = transform.Nop
	switch {
	case len(head) < 2:
	case head[0] == 0x1f && head[1] == 0x8b:
		unpacked, err := gzip.NewReader(b)
		if err != nil {
			return nil, fmt.Errorf("gzip: %w", err)
		}
		return decode(unpacked)
	case head[0] != 0 && head[1] == 0:
		fallback = unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM).NewDecoder()
	case head[0] == 0 && head[1] != 0:
		fallback = unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM).NewDecoder()
	case head[0] < utf8.RuneSelf: // no byte order mark
		return b, nil
	}
	return bufio.NewReaderSize(transform.NewReader(b, unicode.BOMOverride(fallback)), 64<<10), nil
}

// reader reads one log.
type reader struct {
	in         *bufio.Reader
	each       func(Entry, int) error
	unreadable func(int, error)
	flat       flatScanner
	nested     nestedScanner

	number int   // number of the most recently read line
	err    error // the error that stopped reading; io.EOF at the end of the log
}

// next returns the next line. A line ends with LF, CRLF, CR, or the end of the file.
func (r *reader) next() (string, error) {
	var line strings.Builder
	size := 0
	for ended := false; !ended; {
		if _, err := r.in.Peek(1); err != nil {
			if r.err = err; size == 0 || !errors.Is(err, io.EOF) {
				return "", err
			}
			r.err = nil // the last line has no line terminator
			break
		}
		chunk, _ := r.in.Peek(r.in.Buffered())
		end := lineEnd(chunk)
		if ended = end >= 0; ended {
			chunk = chunk[:end]
		}
		if size += len(chunk); size <= maxLine {
			line.Write(chunk)
		}
		_, _ = r.in.Discard(len(chunk)) // cannot fail because the bytes are buffered
	}
	r.skip('\r')
	r.skip('\n')
	if r.number++; size > maxLine {
		return "", errTooLong
	}
	return line.String(), nil
}

// lineEnd returns the index of the first CR or LF, or -1. It is several times as fast as bytes.IndexAny.
func lineEnd(text []byte) int {
	lf := bytes.IndexByte(text, '\n')
	if lf >= 0 {
		text = text[:lf]
	}
	if cr := bytes.IndexByte(text, '\r'); cr >= 0 {
		return cr
	}
	return lf
}

// skip discards the next byte if it is c.
func (r *reader) skip(c byte) {
	if next, _ := r.in.Peek(1); len(next) == 1 && next[0] == c {
		_, _ = r.in.Discard(1)
	}
}

// add returns a function that handles the result of parsing one line. The function passes an entry to r.each
// and a parse error to r.unreadable.
func (r *reader) add(line int) func(Entry, error) {
	return func(e Entry, err error) {
		switch {
		case r.err != nil:
		case err != nil:
			r.unreadable(line, err)
		default:
			r.err = r.each(e, line)
		}
	}
}

// entryStart returns the index at which an entry starts, or -1. The entry may follow a prefix added by kubectl logs,
// journald, or a container runtime. A text entry starts with a time in brackets and a quote, and a JSON entry starts
// with an object or a list of objects.
//
// Container runtimes split lines that are longer than 16 KiB, and the reader does not rejoin the parts.
func entryStart(line string) (at int, isJSON bool) {
	const spaces, minTime, maxTime = " \t\n\f\r", 9, 41
	for i := range len(line) {
		if line[i] != '[' && line[i] != '{' {
			continue
		}
		rest, bracket := strings.CutPrefix(line[i:], "[")
		if bracket && rest != "" && rest[0] >= '0' && rest[0] <= '9' {
			end := max(0, strings.IndexAny(rest, `[]"`))
			if n := utf8.RuneCountInString(rest[:end]); n >= minTime && n <= maxTime && strings.HasPrefix(rest[end:], `] "`) {
				return i, strings.Contains(rest[:end], "{")
			}
		} else if rest, ok := strings.CutPrefix(strings.TrimLeft(rest, spaces), "{"); ok && strings.HasPrefix(strings.TrimLeft(rest, spaces), `"`) {
			return i, true
		}
	}
	return -1, false
}

// line parses the entries on one line.
func (r *reader) line(line string, number int) {
	var fields flatFields
	if r.flat.scan(line, &fields) {
		r.add(number)(fields.line().entry())
	} else {
		r.anyLine(line, number)
	}
}

// anyLine parses a line in any format.
func (r *reader) anyLine(line string, number int) {
	line = strings.Trim(line, " \t\r\n\x00\ufeff") // concatenated or truncated files can contain NUL bytes and byte order marks
	if line == "" || line == "[]" {
		return
	}
	at, isJSON := entryStart(line[:min(len(line), 1024)])
	if at < 0 {
		r.unreadable(number, errNoEntry)
		return
	}
	if !isJSON {
		l, err := parseText(line[at:])
		if err != nil {
			r.unreadable(number, err)
			return
		}
		r.add(number)(l.entry())
		return
	}
	var fields flatFields
	if at > 0 && r.flat.scan(line[at:], &fields) {
		r.add(number)(fields.line().entry())
		return
	}
	if v, ok := r.nested.scan(line[at:]); ok {
		r.value(v, number)
		return
	}
	r.jsonValues(line[at:], number)
}

// jsonValues parses a sequence of JSON values.
func (r *reader) jsonValues(text string, number int) {
	for d := json.NewDecoder(strings.NewReader(strings.TrimSuffix(text, ","))); d.More(); {
		var v any
		if err := d.Decode(&v); err != nil {
			r.unreadable(number, jsonError(err))
			return
		}
		r.value(v, number)
	}
}

func jsonError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errors.New("the JSON is truncated")
	}
	return fmt.Errorf("invalid JSON: %w", err)
}

// beginsIndented matches the first line of a multiline JSON value.
var beginsIndented = regexp.MustCompile(`^[\s\x{feff}]*[\[{][\s{]*$`)

// indented reads a JSON value that spans several lines. After an error, normal parsing resumes on the next
// line.
func (r *reader) indented(first string) {
	feed := &lineFeed{reader: r, rest: strings.TrimLeft(first, " \t\ufeff")}
	if err := r.stream(json.NewDecoder(feed), feed); err != nil && (r.err == nil || errors.Is(r.err, io.EOF)) {
		r.unreadable(r.number, jsonError(err))
	}
}

// maxDepth limits the recursion depth of the stream method, because json.Decoder.Token does not limit
// nesting.
const maxDepth = 100

// stream reads the next JSON value from d. It processes a list of entries one item at a time to limit memory
// use.
func (r *reader) stream(d *json.Decoder, feed *lineFeed) error {
	open, err := d.Token()
	if err != nil || open != json.Delim('[') && open != json.Delim('{') {
		return err
	}
	if feed.depth++; feed.depth > maxDepth {
		return errors.New("the value is nested too deeply")
	}
	defer func() { feed.depth-- }()
	line, fields, hasList := r.number, map[string]any{}, open == json.Delim('[')
	for feed.size = 0; r.err == nil && d.More(); {
		if open == json.Delim('[') {
			err = r.stream(d, feed)
		} else {
			var isList bool
			isList, err = r.field(d, feed, fields)
			hasList = hasList || isList
		}
		if err != nil {
			return err
		}
	}
	if _, err := d.Token(); err != nil {
		return err
	}
	if !hasList {
		r.value(fields, line)
	}
	return nil
}

// The field method reads the next field of a JSON object. If the field is a list of log entries, the method
// processes the entries. Otherwise, it stores the value in the given map.
func (r *reader) field(d *json.Decoder, feed *lineFeed, fields map[string]any) (isList bool, err error) {
	token, err := d.Token()
	if err != nil {
		return false, err
	}
	name, _ := token.(string)
	if slices.Contains(listNames, plainName(name)) {
		return true, r.stream(d, feed)
	}
	var v any
	err = d.Decode(&v)
	fields[name] = v
	return false, err
}

// lineFeed passes input to a JSON decoder one line at a time, so that the decoder never consumes lines beyond
// the end of its value.
type lineFeed struct {
	reader *reader
	rest   string // unread part of the current line
	size   int    // size of the current entry in bytes
	depth  int    // number of open arrays and objects
}

func (f *lineFeed) Read(p []byte) (int, error) {
	if f.rest == "" {
		line, err := f.reader.next()
		if err != nil {
			return 0, err
		}
		if f.size += len(line) + 1; f.size > maxLine {
			return 0, errTooLong
		}
		f.rest = line + "\n"
	}
	n := copy(p, f.rest)
	f.rest = f.rest[n:]
	return n, nil
}
