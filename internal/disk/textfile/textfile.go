// Package textfile reads small text files in the formats that editors and shells produce: UTF-8 or UTF-16,
// with or without a byte order mark, and with any line endings.
package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// maxSize is the maximum file size. Configuration files and tokens are typically a few hundred bytes.
const maxSize = 1 << 20

// Read returns the contents of the file at path, converted by Decode.
func Read(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if info, err := f.Stat(); err == nil && info.IsDir() {
		return nil, fmt.Errorf("%s is a directory, not a file", path)
	}
	text, err := ReadFrom(f)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return text, nil
}

// ReadFrom returns the contents of r, converted by Decode.
func ReadFrom(r io.Reader) ([]byte, error) {
	raw, err := io.ReadAll(io.LimitReader(r, maxSize+1))
	if err != nil {
		return nil, err
	}
	if len(raw) > maxSize {
		return nil, fmt.Errorf("the input is larger than %d bytes", maxSize)
	}
	return Decode(raw)
}

// Decode converts raw text to UTF-8. It removes any byte order mark, and any carriage returns at line ends.
// Errors never quote the text, because the text may be secret.
func Decode(raw []byte) ([]byte, error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), raw)
	if err != nil || !utf8.Valid(text) || bytes.IndexByte(text, 0) >= 0 {
		return nil, errors.New("the input is not valid UTF-8 text; save it as UTF-8")
	}
	return bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")), nil
}
