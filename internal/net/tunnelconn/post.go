package tunnelconn

import (
	"context"
	"errors"
	"net/http"
	"slices"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

var errNoPost = errors.New("the tunnel's connection accepts no further request")

// A post is the response to a request of Post. Its other fields can be read once done is closed.
type post struct {
	status int
	body   []byte
	done   chan struct{}
}

// Post sends a request with a JSON body on the tunnel's connection, so that it reaches the gateway instance that carries the
// tunnel. It returns the status and the start of the body. A failure does not affect the tunnel. The response waits behind
// the tunnel's data, so it arrives only while that data is read.
func (c *Conn) Post(ctx context.Context, authority, path string, body []byte) (status int, response []byte, err error) {
	p := &post{done: make(chan struct{})}
	var stream uint32
	err = c.send(func() error {
		c.lastStream += 2
		if stream = c.lastStream; !c.admit(stream, p, int64(len(body))) {
			return errNoPost
		}
		err := c.writeHeaders(stream, []hpack.HeaderField{
			{Name: ":method", Value: http.MethodPost},
			{Name: ":scheme", Value: "https"},
			{Name: ":authority", Value: authority},
			{Name: ":path", Value: path},
			{Name: "content-type", Value: "application/json"},
		})
		for chunk := range slices.Chunk(body, maxFrame) {
			err = errors.Join(err, c.framer.WriteData(stream, false, chunk))
		}
		return errors.Join(err, c.framer.WriteData(stream, true, nil))
	})
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.posts, stream)
	}()
	if err != nil {
		return 0, nil, err
	}
	select {
	case <-p.done:
		if p.status != 0 {
			return p.status, p.body, nil
		}
	case <-c.ended:
	case <-ctx.Done():
		return 0, nil, ctx.Err()
	}
	return 0, nil, errNoPost
}

// admit registers a request and takes its size from the connection's window. It reports whether the request can be sent at once.
func (c *Conn) admit(stream uint32, p *post, size int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil || c.draining || size > min(c.connWindow, defaultWindow) { // Envoy's stream windows are never smaller
		return false
	}
	c.connWindow -= size
	c.posts[stream] = p
	return true
}

// receivePost handles a frame of a response to Post. These responses are too small to matter for the receive window.
func (c *Conn) receivePost(frame http2.Frame) {
	c.mu.Lock()
	defer c.mu.Unlock()
	stream := frame.Header().StreamID
	p := c.posts[stream]
	if p == nil {
		return
	}
	ended := false
	switch f := frame.(type) {
	case *http2.MetaHeadersFrame:
		p.status, ended = max(p.status, readResponse(f).Status), f.StreamEnded()
	case *http2.DataFrame:
		p.body, ended = append(p.body, f.Data()[:min(len(f.Data()), maxErrorBody-len(p.body))]...), f.StreamEnded()
	case *http2.RSTStreamFrame:
		p.status, ended = 0, true
	}
	if ended {
		delete(c.posts, stream)
		close(p.done)
	}
}
