package atrest

import (
	"bufio"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/ztmesh/ztmesh/internal/secret"
)

// A stream is encrypted in chunks, and each stream has its own key. A chunk's nonce is its number followed by
// a byte that is 1 only for the last chunk. Decryption therefore fails if chunks are reordered, removed or
// repeated, or if the stream is truncated.
const (
	chunkSize       = 64 << 10
	tagSize         = 16 // AES-GCM authentication tag
	sealedChunkSize = chunkSize + tagSize
)

// NewStreamKey returns a random key for one call of SealStream.
func NewStreamKey() secret.Bytes { return randomKey() }

// SealStream returns a writer that encrypts a stream and writes the ciphertext to w. The key must come from
// NewStreamKey. The stream can be decrypted only after the writer is closed. Closing the writer does not
// close w.
func SealStream(w io.Writer, key secret.Bytes, additionalData []byte) (io.WriteCloser, error) {
	aead, err := derive(key, nil, useStream)
	if err != nil {
		return nil, err
	}
	return newStreamWriter(w, aead, additionalData), nil
}

// OpenStream returns a reader that decrypts a stream written by SealStream. The reader returns only
// authenticated bytes, and returns io.EOF only at the end of a complete stream. A damaged or truncated stream
// results in ErrSealed.
func OpenStream(r io.Reader, key secret.Bytes, additionalData []byte) (io.Reader, error) {
	aead, err := derive(key, nil, useStream)
	if err != nil {
		return nil, err
	}
	return newStreamReader(r, aead, additionalData), nil
}

type streamWriter struct {
	w              io.Writer
	aead           cipher.AEAD
	additionalData []byte
	plaintext      []byte // the chunk being filled; a full chunk is not written until more data follows
	ciphertext     []byte // reused buffer
	chunk          uint64 // number of the next chunk
	err            error
}

func newStreamWriter(w io.Writer, aead cipher.AEAD, additionalData []byte) *streamWriter {
	return &streamWriter{w: w, aead: aead, additionalData: additionalData, plaintext: make([]byte, 0, chunkSize)}
}

func (s *streamWriter) Write(p []byte) (int, error) {
	written := 0
	for len(p) > 0 && s.err == nil {
		if len(s.plaintext) == chunkSize {
			s.flush(false)
		}
		n := copy(s.plaintext[len(s.plaintext):chunkSize], p)
		s.plaintext = s.plaintext[:len(s.plaintext)+n]
		p, written = p[n:], written+n
	}
	return written, s.err
}

func (s *streamWriter) Close() error {
	if s.err == nil {
		s.flush(true)
	}
	if s.err != nil {
		return s.err
	}
	s.err = errors.New("stream is closed")
	return nil
}

func (s *streamWriter) flush(last bool) {
	s.ciphertext = s.aead.Seal(s.ciphertext[:0], chunkNonce(s.chunk, last), s.plaintext, s.additionalData)
	s.chunk++
	s.plaintext = s.plaintext[:0]
	_, s.err = s.w.Write(s.ciphertext)
}

func chunkNonce(number uint64, last bool) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 3, 12), number)
	if last {
		return append(b, 1)
	}
	return append(b, 0)
}

type streamReader struct {
	r              *bufio.Reader
	aead           cipher.AEAD
	additionalData []byte
	buf            [sealedChunkSize]byte
	plaintext      []byte // decrypted but not yet read
	chunk          uint64 // number of the next chunk
	err            error  // io.EOF after the last chunk
}

func newStreamReader(r io.Reader, aead cipher.AEAD, additionalData []byte) *streamReader {
	return &streamReader{r: bufio.NewReaderSize(r, sealedChunkSize), aead: aead, additionalData: additionalData}
}

func (s *streamReader) Read(p []byte) (int, error) {
	for len(s.plaintext) == 0 {
		if s.err != nil {
			return 0, s.err
		}
		s.err = s.next()
	}
	n := copy(p, s.plaintext)
	s.plaintext = s.plaintext[n:]
	return n, nil
}

// next decrypts the next chunk. It returns io.EOF after decrypting the last chunk.
func (s *streamReader) next() error {
	n, err := io.ReadFull(s.r, s.buf[:])
	last := false
	switch {
	case err == nil:
		_, peekErr := s.r.Peek(1)
		last = peekErr == io.EOF
		if peekErr != nil && !last {
			return peekErr
		}
	case errors.Is(err, io.ErrUnexpectedEOF):
		last = true
	default:
		return truncated(err)
	}
	plaintext, err := s.aead.Open(s.buf[:0], chunkNonce(s.chunk, last), s.buf[:n], s.additionalData)
	if err != nil {
		return fmt.Errorf("chunk %d of a stream: %w", s.chunk, ErrSealed)
	}
	s.chunk++
	s.plaintext = plaintext
	if last {
		return io.EOF
	}
	if len(plaintext) == 0 {
		return fmt.Errorf("chunk %d of a stream is empty: %w", s.chunk-1, ErrSealed)
	}
	return nil
}

// The truncated function converts an unexpected end of the stream to ErrSealed, and returns other errors
// unchanged.
func truncated(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("the stream is truncated: %w", ErrSealed)
	}
	return err
}

// plaintextSize returns the plaintext size of a stream, given its encrypted size.
func plaintextSize(sealed int64) int64 {
	chunks := (sealed + sealedChunkSize - 1) / sealedChunkSize
	return sealed - tagSize*chunks
}
