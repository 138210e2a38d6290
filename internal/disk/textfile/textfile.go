// Package textfile reads small text files in the formats that editors and shells produce: UTF-8 or UTF-16,
// with or without a byte order mark, and with any line endings.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// maxSize is the default size limit. Configuration files and tokens are typically a few hundred bytes.
const maxSize = 1 << 20

// Read returns the contents of the file at path, converted by Decode.
func Read(path string) ([]byte, error) { return ReadAtMost(path, maxSize) }

// ReadAtMost is like Read, but sets the size limit in bytes.
func ReadAtMost(path string, limit int64) ([]byte, error) {
	raw, err := ReadRaw(path, limit)
	if err != nil {
		return nil, err
	}
	text, err := Decode(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return text, nil
}

// ReadRaw returns the unconverted contents of a file of at most limit bytes. It rejects a larger regular file without
// reading it.
func ReadRaw(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	if info, err := f.Stat(); err == nil && info.IsDir() {
		return nil, fmt.Errorf("%s is a directory, not a file", path)
	} else if err == nil && info.Size() > limit {
		return nil, fmt.Errorf("%s: %w", path, tooLarge(limit))
	}
	raw, err := readAll(f, limit)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return raw, nil
}

// ReadFrom returns the contents of r, converted by Decode.
func ReadFrom(r io.Reader) ([]byte, error) {
	raw, err := readAll(r, maxSize)
	if err != nil {
		return nil, err
	}
	return Decode(raw)
}

func readAll(r io.Reader, limit int64) ([]byte, error) {
	raw, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err == nil && int64(len(raw)) > limit {
		return nil, tooLarge(limit)
	}
	return raw, err
}

func tooLarge(limit int64) error { return fmt.Errorf("the input is larger than %d bytes", limit) }

// Decode converts raw text to UTF-8. It removes any byte order mark, and any carriage returns at line ends.
// Errors never quote the text, because the text may be secret.
func Decode(raw []byte) ([]byte, error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), raw)
	if err != nil || !utf8.Valid(text) || bytes.IndexByte(text, 0) >= 0 {
		return nil, errors.New("the input is not valid UTF-8 text; save it as UTF-8")
	}
	return bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n")), nil
}

// FromUTF16 converts UTF-16 text to UTF-8. The text must have a byte order mark, or start with an ASCII character.
// Any other input is returned unchanged. That includes malformed UTF-16, so that a secret is never silently altered.
func FromUTF16(raw []byte) []byte {
	var order binary.ByteOrder
	switch {
	case len(raw) < 2 || len(raw)%2 != 0:
		return raw
	case raw[0] == 0xFF && raw[1] == 0xFE, raw[0] != 0 && raw[0] < utf8.RuneSelf && raw[1] == 0:
		order = binary.LittleEndian
	case raw[0] == 0xFE && raw[1] == 0xFF, raw[0] == 0 && raw[1] != 0 && raw[1] < utf8.RuneSelf:
		order = binary.BigEndian
	default:
		return raw
	}
	units := make([]uint16, len(raw)/2)
	for i := range units {
		units[i] = order.Uint16(raw[2*i:])
	}
	text := string(utf16.Decode(units))
	if strings.ContainsRune(text, utf8.RuneError) {
		return raw
	}
	return []byte(strings.TrimPrefix(text, "\ufeff"))
}
