// Package loadgen compares the throughput and CPU time of proxies in benchmarks. It alternates between the setups, so
// that other load on the machine affects them equally.
package loadgen

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http/httputil"
	"strconv"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// Request is an HTTP/1.1 request and its expected response status.
type Request struct {
	Text   []byte
	status int
}

// Wire formats a request without a body.
func Wire(status int, method, host, path string, headers ...string) Request {
	var text bytes.Buffer
	fmt.Fprintf(&text, "%s %s HTTP/1.1\r\nHost: %s\r\n", method, path, host)
	for _, h := range headers {
		text.WriteString(h + "\r\n")
	}
	text.WriteString("\r\n")
	return Request{text.Bytes(), status}
}

// Client is a keep-alive connection and the requests that it cycles through. It is not safe for concurrent
// use.
type Client struct {
	conn     net.Conn
	in       *bufio.Reader
	requests []Request

	Next int // the position of the next request in the cycle
}

// Dial opens a connection. It uses plaintext if config is nil.
func Dial(address string, config *tls.Config, requests []Request) (*Client, error) {
	conn, err := net.DialTimeout("tcp", address, mesh.Patience)
	if err != nil {
		return nil, err
	}
	if config != nil {
		conn = tls.Client(conn, config)
	}
	return &Client{conn: conn, in: bufio.NewReader(conn), requests: requests}, nil
}

// Ask sends the next request and checks the status of the response.
func (c *Client) Ask() error {
	r := &c.requests[c.Next%len(c.requests)]
	c.Next++
	if _, err := c.conn.Write(r.Text); err != nil {
		return err
	}
	line, err := c.in.ReadSlice('\n')
	if err != nil {
		return err
	}
	if len(line) < 12 || string(line[9:12]) != strconv.Itoa(r.status) {
		return fmt.Errorf("the request %.200q was answered with %q, want status %d", r.Text, line, r.status)
	}
	length, chunked := 0, false
	for {
		line, err := c.in.ReadSlice('\n')
		if err != nil {
			return err
		}
		if line = bytes.TrimRight(line, "\r\n"); len(line) == 0 {
			break
		}
		line = bytes.ToLower(line)
		chunked = chunked || string(line) == "transfer-encoding: chunked"
		if value, ok := bytes.CutPrefix(line, []byte("content-length: ")); ok {
			if length, err = strconv.Atoi(string(value)); err != nil {
				return err
			}
		}
	}
	if chunked {
		if _, err := io.Copy(io.Discard, httputil.NewChunkedReader(c.in)); err != nil {
			return err
		}
		length = len("\r\n") // ends the trailers
	}
	_, err = c.in.Discard(length)
	return err
}

// Load is a group of clients that send requests concurrently.
type Load []*Client

// Ask sends requests for the duration d and returns the number of responses.
func (l Load) Ask(d time.Duration) (int, error) {
	counts, errs := make([]int, len(l)), make([]error, len(l))
	end := time.Now().Add(d)
	var wg sync.WaitGroup
	for i, c := range l {
		wg.Go(func() {
			for errs[i] == nil && time.Now().Before(end) {
				if errs[i] = c.Ask(); errs[i] == nil {
					counts[i]++
				}
			}
		})
	}
	wg.Wait()
	sum := 0
	for _, n := range counts {
		sum += n
	}
	return sum, errors.Join(errs...)
}

// Close closes all connections.
func (l Load) Close() {
	for _, c := range l {
		c.conn.Close()
	}
}
