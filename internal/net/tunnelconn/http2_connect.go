// Package tunnelconn opens a TCP tunnel through a gateway with an HTTP/2 CONNECT request.
//
// The package does not use net/http, because Envoy drops the data that waits for a flow control window when the server
// behind a tunnel closes its side. Each tunnel therefore has its own connection and a window that is never exhausted.
// A slow reader stops reading the connection, so TCP controls the flow. HTTP/1.1 is no alternative, because Envoy
// cannot pass a half-close over it.
package tunnelconn

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

const (
	streamID      = 1
	defaultWindow = 65535
	receiveWindow = math.MaxInt32
	refillAfter   = 16 << 20 // the number of received bytes after which the windows are restored
	maxFrame      = 16 << 10 // the size that every peer accepts
	maxErrorBody  = 4 << 10
)

// ErrReset is returned if the gateway aborts a tunnel, for example because the user has lost access.
var ErrReset = errors.New("the gateway terminated the tunnel")

// RejectedError is the response of a gateway that did not open the tunnel.
type RejectedError struct {
	Status int
	Header http.Header
	Body   string // only the start of the body
}

func (e *RejectedError) Error() string {
	return fmt.Sprintf("the gateway responded with status %d: %q", e.Status, e.Body)
}

// Conn is an open tunnel. One goroutine may read while another writes.
type Conn struct {
	Header http.Header // of the response

	conn     net.Conn
	received *io.PipeReader
	ended    chan struct{} // closed when no more frames are read

	writing    sync.Mutex // serializes the frames that are written
	framer     *http2.Framer
	lastStream uint32

	mu                       sync.Mutex // guards the fields below
	changed                  *sync.Cond
	connWindow, streamWindow int64
	initialWindow            int64
	err                      error            // why nothing can be written anymore
	posts                    map[uint32]*post // by stream
	draining                 bool             // the gateway accepts no further requests
}

// Open sends a CONNECT request for an authority such as "db.shop.mesh:5432". The connection must be new and must have
// negotiated HTTP/2. Open closes the connection if it fails, and returns a *RejectedError for any status other than
// 200. The context applies only until the tunnel is open.
func Open(ctx context.Context, conn net.Conn, authority string, header http.Header) (*Conn, error) {
	r, w := io.Pipe()
	c := &Conn{
		conn: conn, received: r, ended: make(chan struct{}), framer: http2.NewFramer(conn, conn), lastStream: streamID, posts: map[uint32]*post{},
		connWindow: defaultWindow, streamWindow: defaultWindow, initialWindow: defaultWindow,
	}
	c.changed = sync.NewCond(&c.mu)
	c.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	c.framer.SetMaxReadFrameSize(maxFrame)
	stop := context.AfterFunc(ctx, func() { _ = c.Close() })
	err := c.open(authority, header, w)
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		_ = c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Conn) open(authority string, header http.Header, data *io.PipeWriter) error {
	if err := c.sendRequest(authority, header); err != nil {
		return err
	}
	responses := make(chan *RejectedError, 1)
	go func() {
		err := c.receive(responses, data)
		c.mu.Lock()
		c.err = err
		c.mu.Unlock()
		c.changed.Broadcast()
		close(responses)
		close(c.ended)
		_ = data.CloseWithError(err)
	}()
	response, ok := <-responses
	if !ok {
		return fmt.Errorf("the gateway sent no response: %w", c.err)
	}
	if response.Status == http.StatusOK {
		c.Header = response.Header
		return nil
	}
	body, _ := io.ReadAll(io.LimitReader(c, maxErrorBody)) // the status is the error that matters
	response.Body = strings.TrimSpace(string(body))
	return response
}

func (c *Conn) sendRequest(authority string, header http.Header) error {
	fields := []hpack.HeaderField{{Name: ":method", Value: http.MethodConnect}, {Name: ":authority", Value: authority}}
	for name, values := range header {
		for _, v := range values {
			fields = append(fields, hpack.HeaderField{Name: strings.ToLower(name), Value: v})
		}
	}
	if _, err := io.WriteString(c.conn, http2.ClientPreface); err != nil {
		return err
	}
	return errors.Join(
		c.framer.WriteSettings(http2.Setting{ID: http2.SettingEnablePush}, http2.Setting{ID: http2.SettingInitialWindowSize, Val: receiveWindow}),
		c.framer.WriteWindowUpdate(0, receiveWindow-defaultWindow),
		c.writeHeaders(streamID, fields),
	)
}

// writeHeaders starts a stream. It uses no dynamic table, whose size the gateway may limit at any time.
func (c *Conn) writeHeaders(stream uint32, fields []hpack.HeaderField) error {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encoder.SetMaxDynamicTableSize(0)
	for _, f := range fields {
		_ = encoder.WriteField(f) // writing to a buffer cannot fail
	}
	first := block.Next(maxFrame)
	err := c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: first, EndHeaders: block.Len() == 0})
	for err == nil && block.Len() > 0 {
		next := block.Next(maxFrame)
		err = c.framer.WriteContinuation(stream, block.Len() == 0, next)
	}
	return err
}

// receive handles frames until the stream ends. It returns io.EOF only if all of the server's data has arrived.
func (c *Conn) receive(responses chan<- *RejectedError, data io.Writer) error {
	var consumed uint32
	responded := false
	for {
		frame, err := c.framer.ReadFrame()
		if errors.Is(err, io.EOF) {
			return io.ErrUnexpectedEOF
		} else if err != nil {
			return err
		}
		if frame.Header().StreamID > streamID {
			c.receivePost(frame)
			continue
		}
		ended := false
		switch f := frame.(type) {
		case *http2.MetaHeadersFrame:
			if response := readResponse(f); !responded && response.Status >= http.StatusOK {
				responded = true
				responses <- response
			}
			ended = f.StreamEnded()
		case *http2.DataFrame:
			if !responded {
				return errors.New("the gateway sent data before its response")
			}
			if len(f.Data()) > 0 {
				_, err = data.Write(f.Data())
			}
			if consumed += f.Length; consumed >= refillAfter {
				c.reply(func() error {
					return errors.Join(c.framer.WriteWindowUpdate(0, consumed), c.framer.WriteWindowUpdate(streamID, consumed))
				})
				consumed = 0
			}
			ended = f.StreamEnded()
		case *http2.RSTStreamFrame:
			err = ErrReset
		default:
			c.control(frame)
		}
		if err != nil {
			return err
		}
		if ended {
			return io.EOF
		}
	}
}

func readResponse(f *http2.MetaHeadersFrame) *RejectedError {
	status, _ := strconv.Atoi(f.PseudoValue("status")) // trailers have no status
	response := &RejectedError{Status: status, Header: http.Header{}}
	for _, h := range f.RegularFields() {
		response.Header.Add(h.Name, h.Value)
	}
	return response
}

// control handles the frames that carry no part of the response.
func (c *Conn) control(frame http2.Frame) {
	switch f := frame.(type) {
	case *http2.GoAwayFrame: // open streams continue
		c.mu.Lock()
		c.draining = true
		c.mu.Unlock()
	case *http2.PingFrame:
		if !f.IsAck() {
			c.reply(func() error { return c.framer.WritePing(true, f.Data) })
		}
	case *http2.SettingsFrame:
		if f.IsAck() {
			return
		}
		if size, ok := f.Value(http2.SettingInitialWindowSize); ok {
			c.grow(&c.streamWindow, int64(size)-c.initialWindow)
			c.initialWindow = int64(size)
		}
		c.reply(c.framer.WriteSettingsAck)
	case *http2.WindowUpdateFrame:
		if f.StreamID == 0 {
			c.grow(&c.connWindow, int64(f.Increment))
		} else {
			c.grow(&c.streamWindow, int64(f.Increment))
		}
	}
}

func (c *Conn) grow(window *int64, by int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*window += by
	c.changed.Broadcast()
}

func (c *Conn) send(write func() error) error {
	c.writing.Lock()
	defer c.writing.Unlock()
	return write()
}

// reply sends a control frame. It ignores errors, because data that has already arrived must still be read.
func (c *Conn) reply(write func() error) { _ = c.send(write) }

// Read reads the server's data. It returns io.EOF after the server has closed its side, which ends the tunnel in both
// directions, and another error if the tunnel was interrupted.
func (c *Conn) Read(p []byte) (int, error) { return c.received.Read(p) }

// Write sends data to the server. Writes may stall while received data is not read.
func (c *Conn) Write(p []byte) (int, error) {
	written := 0
	for written < len(p) {
		n, err := c.reserve(min(len(p)-written, maxFrame))
		if err == nil {
			err = c.send(func() error { return c.framer.WriteData(streamID, false, p[written:written+n]) })
		}
		if err != nil {
			return written, err
		}
		written += n
	}
	return written, nil
}

// reserve waits until the gateway's windows are open, and takes up to the given number of bytes from them.
func (c *Conn) reserve(limit int) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.err == nil && min(c.connWindow, c.streamWindow) <= 0 {
		c.changed.Wait()
	}
	if errors.Is(c.err, io.EOF) {
		return 0, io.ErrClosedPipe
	} else if c.err != nil {
		return 0, c.err
	}
	n := min(int64(limit), c.connWindow, c.streamWindow)
	c.connWindow -= n
	c.streamWindow -= n
	return int(n), nil
}

// CloseWrite signals the end of the client's data to the server, which can still respond.
func (c *Conn) CloseWrite() error {
	return c.send(func() error { return c.framer.WriteData(streamID, true, nil) })
}

// Close aborts the tunnel and closes its connection. To deliver all written data, call CloseWrite and read until io.EOF
// first.
func (c *Conn) Close() error {
	_ = c.received.Close()
	return c.conn.Close()
}
