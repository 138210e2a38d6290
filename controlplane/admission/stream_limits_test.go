package admission

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"testing"

	"golang.org/x/net/http2"
)

// TestUnfinished checks that the bytes of partially received messages are counted regardless of how a client
// splits them, and that a client that exceeds the limit is disconnected.
func TestUnfinished(t *testing.T) {
	message := func(length, sent int) []byte {
		return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(length)), make([]byte, sent)...)
	}
	headers := func(f *http2.Framer, stream uint32) {
		_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: []byte{0x82}, EndHeaders: true})
	}
	for name, test := range map[string]struct {
		write func(*http2.Framer)
		held  int64
		cut   bool
	}{
		"nothing":  {func(f *http2.Framer) { _ = f.WriteSettings() }, 0, false},
		"complete": {func(f *http2.Framer) { _ = f.WriteData(1, false, append(message(10, 10), message(0, 0)...)) }, 0, false},
		"half": {func(f *http2.Framer) {
			_ = f.WriteData(1, false, append(message(10, 10), message(10, 5)...))
			headers(f, 3)
			_ = f.WriteData(3, false, message(100, 7))
		}, 12, false},
		"in frames": {func(f *http2.Framer) {
			for _, b := range message(10, 9) {
				_ = f.WriteData(1, false, []byte{b})
			}
		}, 9, false},
		"padded":              {func(f *http2.Framer) { _ = f.WriteDataPadded(1, false, message(10, 9), make([]byte, 200)) }, 9, false},
		"reset":               {func(f *http2.Framer) { _ = f.WriteData(1, false, message(10, 9)); _ = f.WriteRSTStream(1, 0) }, 0, false},
		"ended":               {func(f *http2.Framer) { _ = f.WriteData(1, true, message(10, 9)) }, 0, false},
		"more than a quarter": {func(f *http2.Framer) { _ = f.WriteData(1, false, message(1000, 300)) }, 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			var sent bytes.Buffer
			sent.WriteString(http2.ClientPreface)
			test.write(http2.NewFramer(&sent, nil))
			for _, size := range []int{1, 3, 4096} {
				cut := 0
				u := newUnfinished(1000, func(net.Addr) { cut++ })
				client, server := net.Pipe()
				c := u.wrap(server)
				go func() { _, _ = client.Write(sent.Bytes()); client.Close() }()
				_, _ = io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{c}, make([]byte, size))
				if u.total != test.held || (cut > 0) != test.cut {
					t.Errorf("reading %d bytes at a time: %d bytes counted, %d disconnected", size, u.total, cut)
				}
				c.Close()
				if u.total != 0 || len(u.conns) != 0 {
					t.Errorf("after the end, %d bytes of %d connections are still counted", u.total, len(u.conns))
				}
			}
		})
	}
}
