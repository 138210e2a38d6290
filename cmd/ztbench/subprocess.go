package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A request is a command to a child process, sent as one line of JSON.
type request struct {
	Op string `json:"do"`
	// The fleet file, and the range of instances in that file that the child process simulates. Used by
	// "connect" and "renew" requests.
	Fleet    string `json:"fleet,omitempty"`
	From, To int    `json:",omitempty"`
	// The servers' addresses, for "connect" and "renew" requests. Connections use TLS unless Plain is set.
	Servers []string `json:"servers,omitempty"`
	Plain   bool     `json:"plain,omitempty"`
	Floor   bool     `json:"floor,omitempty"`
	// Confirm makes the agents open their Confirm streams. Used by "connect" requests.
	Confirm bool `json:"confirm,omitempty"`
	// For "await" and "push" requests, IDs lists instance IDs. For "endpoint" requests, IDs lists a workload
	// followed by that workload's callers.
	IDs []string `json:"ids,omitempty"`
	// Busy makes an "await" request ignore the responses to instances that IDs does not list.
	Busy bool `json:"busy,omitempty"`
	// The Block that the proxies look for from now on. Used by "mark" requests.
	Block *awaitedBlock `json:"block,omitempty"`
	// For push: the size of the message.
	Bytes int `json:"bytes,omitempty"`
	// The documents that a baseline server adds to its spec. Used by "change" requests.
	Spec string `json:"spec,omitempty"`
	// The file that receives a CPU profile. Used by "profile" requests.
	Profile string `json:"profile,omitempty"`
	// Timeout limits how long the request may take.
	Timeout time.Duration `json:"timeout,omitempty"`
}

// A response is one line of JSON that a child process writes. The first line signals that the process is
// ready, and each later line responds to a request.
type response struct {
	Error string `json:"error,omitempty"`
	// In a server's first line: the listen addresses.
	Admin, Node, Plain string `json:",omitempty"`
	// A timestamp for each instance, keyed by instance ID. The recorded event depends on the request:
	//   - "connect": The instance finished receiving all its resources.
	//   - "push": The instance sent its ACK.
	//   - "renew": The instance received its certificate.
	Times map[string]time.Time `json:"at,omitempty"`
	// The traffic that each instance has received since a "mark" request last reset the counters. Set in
	// responses to "count" and "await" requests.
	Received map[string]counters `json:"told,omitempty"`
	// The time at which the server began to process the change. Set in responses to "change".
	Started time.Time `json:"began,omitzero"`
	// The number of failed connections since the previous "failures" request. Set in responses to that request.
	Failures int `json:"failures,omitempty"`
}

// serveRequests reads and handles requests until the input ends or ctx is done.
func serveRequests(ctx context.Context, in io.Reader, out io.Writer, do func(context.Context, request) (response, error)) error {
	lines, to := bufio.NewReader(in), json.NewEncoder(out)
	for ctx.Err() == nil {
		line, err := lines.ReadBytes('\n')
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		var o request
		if err := json.Unmarshal(line, &o); err != nil {
			return err
		}
		if o.Timeout == 0 {
			o.Timeout = defaultTimeout
		}
		timed, cancel := context.WithTimeout(ctx, o.Timeout)
		a, err := do(timed, o)
		cancel()
		if err != nil {
			a.Error = err.Error()
		}
		if err := to.Encode(a); err != nil {
			return err
		}
	}
	return nil
}

const defaultTimeout = 2 * time.Minute

// A child is a subprocess that runs the ztbench program.
type child struct {
	name    string
	command *exec.Cmd
	in      io.WriteCloser
	out     *bufio.Reader
	errs    bytes.Buffer // safe to read only after command.Wait returns
}

// startChild runs this program with the given arguments and reads its first response.
func startChild(ctx context.Context, args ...string) (*child, response, error) {
	return startProgram(ctx, "", args...)
}

// startProgram is like startChild, but runs another ztbench if program is not empty.
func startProgram(ctx context.Context, program string, args ...string) (_ *child, _ response, err error) {
	if program == "" {
		if program, err = os.Executable(); err != nil {
			return nil, response{}, err
		}
	}
	c := &child{name: args[0], command: exec.CommandContext(ctx, program, args...)}
	c.command.Stderr = &c.errs
	c.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // only the parent receives Ctrl-C, so it can stop the children in order
	if c.in, err = c.command.StdinPipe(); err != nil {
		return nil, response{}, err
	}
	out, err := c.command.StdoutPipe()
	if err != nil {
		return nil, response{}, err
	}
	c.out = bufio.NewReaderSize(out, 1<<20)
	if err := c.command.Start(); err != nil {
		return nil, response{}, err
	}
	first, err := c.receive()
	if err != nil {
		return nil, response{}, errors.Join(err, c.stop())
	}
	return c, first, nil
}

func (c *child) send(o request) error {
	line, err := json.Marshal(o)
	if err != nil {
		return err
	}
	_, err = c.in.Write(append(line, '\n'))
	return err
}

func (c *child) receive() (response, error) {
	var a response
	line, err := c.out.ReadBytes('\n')
	if err != nil {
		return a, fmt.Errorf("%s exited: %w", c.name, err)
	}
	if err := json.Unmarshal(line, &a); err != nil {
		return a, fmt.Errorf("%s: %w", c.name, err)
	}
	if a.Error != "" {
		return a, fmt.Errorf("%s: %s", c.name, a.Error)
	}
	return a, nil
}

// call sends a request and returns the response.
func (c *child) call(o request) (response, error) {
	if err := c.send(o); err != nil {
		return response{}, err
	}
	return c.receive()
}

// The stop method closes the child's standard input, which tells the child to exit. It then waits for the
// child.
func (c *child) stop() error {
	if c == nil { // the child is not running
		return nil
	}
	_ = c.in.Close() // the child may have exited already
	kill := time.AfterFunc(time.Minute, func() { _ = c.command.Process.Kill() })
	defer kill.Stop()
	var ended *exec.ExitError
	err := c.command.Wait()
	if errors.As(err, &ended) {
		return fmt.Errorf("%s: %w\n%s", c.name, err, c.errs.String())
	}
	return err
}

// The usage type holds the CPU time and memory consumption of a process.
type usage struct {
	cpu  time.Duration
	rss  int64 // current resident set size in bytes
	peak int64 // the largest resident set size since the process started
}

func (c *child) usage() (u usage, err error) {
	id := c.command.Process.Pid
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", id))
	if err != nil {
		return usage{}, err
	}
	for field, to := range map[string]*int64{"VmRSS:": &u.rss, "VmHWM:": &u.peak} {
		_, kibibytes, _ := strings.Cut(string(status), field)
		if _, err := fmt.Sscan(kibibytes, to); err != nil {
			return usage{}, fmt.Errorf("/proc/%d/status: %s %w", id, field, err)
		}
		*to <<= 10
	}
	// Read the process's CPU clock (see clock_getcpuclockid(3)). It counts nanoseconds, whereas
	// /proc/PID/stat counts hundredths of a second.
	const cpuClock = 2
	var cpu unix.Timespec
	if err := unix.ClockGettime(int32(^id<<3|cpuClock), &cpu); err != nil {
		return usage{}, fmt.Errorf("read the CPU clock of process %d: %w", id, err)
	}
	u.cpu = time.Duration(cpu.Nano())
	return u, nil
}
