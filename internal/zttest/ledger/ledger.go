// Package ledger records the responses that a cluster's clients received, and compares them with the
// cluster's state. The responses are stored in the test process, so a server crash cannot damage them.
//
// [Ledger.Writers] applies documents, [Ledger.Readers] reads them, and [Ledger.Joiners] enrolls instances and
// adds admins. When the outcome of a call is unknown, the client repeats the call with the same idempotency
// key. [Ledger.Check] then checks these guarantees:
//
//   - An acknowledged write is in the history, at the revision that the client received.
//   - Each idempotency key has at most one revision.
//   - Every revision has an idempotency key that a client sent.
//   - If every response to a write reported "nothing was changed", the write never takes effect.
//   - A write that began after another write was acknowledged has a higher revision.
//   - A read is at least as new as every value that was acknowledged or read before it began.
//   - Once all clients that used a join token have a definite response, the token has enrolled exactly one
//     instance.
//   - An admin or instance exists if and only if the last acknowledged call about it was a creation.
//   - Every issued certificate is in a server's issuance journal.
//
// The ledger determines the order of calls from when they begin and return in the test process.
package ledger

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// mostWrites limits the number of writes between two checks, because a cluster keeps only its last 1,000
// revisions. After manyWrites writes, the writers slow down progressively, so that they do not reach
// mostWrites during a long fault.
const (
	mostWrites = 800
	manyWrites = 300
)

// callTimeout is the timeout for a single call. If a call times out, its outcome is unknown.
const callTimeout = 3 * time.Second

// Ledger records the responses that the clients of one cluster received.
type Ledger struct {
	ports []fleet.Ports
	docs  int           // the number of documents per writer
	rest  time.Duration // how long each client pauses between its operations

	mu        sync.Mutex // guards the fields below
	clock     uint64     // a logical clock that ticks when a call begins or ends
	writes    []*Write   // the writes that have not been checked yet, in the order in which they began
	keys      map[string]*Write
	revision  map[string]uint64 // the revision of every idempotency key that was ever in the history
	newest    uint64            // the latest revision that has been read from the history
	current   map[string]*Write // the last acknowledged write of each document
	reads     []read
	admins    map[string]bool // whether each admin should exist, by name
	instances map[string]bool // whether each instance should exist, by ID
	issued    []string        // serial numbers of issued certificates
	counts    Counts
}

// Counts holds statistics for the test log.
type Counts struct {
	Acknowledged int // acknowledged writes
	Unknown      int // writes with at least one attempt whose outcome was unknown
	Replayed     int // writes whose outcome became known only through a retry
	Refused      int // writes that were abandoned and definitely had no effect
	Reads        int
	Enrolments   int
	Admins       int
	Certificates int
	Checks       int
}

// Write describes a client's attempt to apply one document, including all retries.
type Write struct {
	Key      string
	Document string // namespace/name
	Value    int    // the number that the document encodes
	Revision uint64 // the acknowledged revision, or 0 if there is none yet
	Unknown  int    // the number of attempts whose outcome is unknown
	Refused  bool   // whether the write was abandoned and none of its attempts took effect

	began, ended uint64 // logical times; ended is 0 while the write is in progress
}

// read is one successful read of a document.
type read struct {
	document     string
	value        int
	revision     uint64
	began, ended uint64
}

// New returns a ledger for a cluster. Each writer uses the given number of documents.
func New(ports []fleet.Ports, documents int) *Ledger {
	return &Ledger{
		ports: ports, docs: documents, keys: map[string]*Write{}, revision: map[string]uint64{},
		current: map[string]*Write{}, admins: map[string]bool{}, instances: map[string]bool{},
	}
}

// Counts returns the statistics so far.
func (l *Ledger) Counts() Counts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

// Acknowledged returns how many writes have been acknowledged so far.
func (l *Ledger) Acknowledged() int { return l.Counts().Acknowledged }

// tick advances the logical clock and returns its value. The caller holds mu.
func (l *Ledger) tick() uint64 {
	l.clock++
	return l.clock
}

// outcome classifies the effect of a call, based on its response.
type outcome int

const (
	tookEffect outcome = iota // the call took effect
	noEffect                  // the call had no effect and never will
	unknown                   // the call may have taken effect, or may still do so
	rejected                  // the call failed, and a retry would fail too
)

// outcomeOf classifies the effect of a call from its error. A call that never connected to a server has no
// effect.
func outcomeOf(err error, p *peer.Peer) outcome {
	switch {
	case err == nil:
		return tookEffect
	case p.Addr == nil, strings.Contains(status.Convert(err).Message(), "nothing was changed"):
		return noEffect
	}
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unknown, codes.Internal:
		return unknown
	}
	return rejected
}

// Writers runs n writers until ctx is done. Each writer applies its own documents, one at a time. Writers
// returns when the outcome of every write is known, which requires a quorum. The patience parameter is the
// timeout for each write.
func (l *Ledger) Writers(ctx context.Context, n int, seed uint64, patience time.Duration) error {
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { errs[i] = l.write(ctx, i, rand.New(rand.NewPCG(seed, uint64(i))), patience) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

func (l *Ledger) write(ctx context.Context, writer int, rng *rand.Rand, patience time.Duration) error {
	for l.throttle(ctx); ctx.Err() == nil; l.throttle(ctx) {
		l.mu.Lock()
		if len(l.writes) >= mostWrites {
			l.mu.Unlock()
			continue
		}
		w := &Write{Document: fmt.Sprintf("w%d/d%d", writer, rng.IntN(l.docs)), began: l.tick()}
		w.Value = int(w.began)
		w.Key = fmt.Sprintf("%s.%d", w.Document, w.Value)
		l.writes, l.keys[w.Key] = append(l.writes, w), w
		l.mu.Unlock()
		if err := l.settle(ctx, w, rng, patience); err != nil {
			return err
		}
	}
	return nil
}

// settle repeats a write until its outcome is known.
func (l *Ledger) settle(ctx context.Context, w *Write, rng *rand.Rand, patience time.Duration) error {
	give := time.NewTimer(patience)
	defer give.Stop()
	for tries := 1; ; tries++ {
		server := rng.IntN(len(l.ports))
		resp, p, err := l.apply(w, server)
		switch outcomeOf(err, p) {
		case tookEffect:
			l.acknowledge(w, resp.Revision, tries > 1)
			if rng.IntN(16) > 0 {
				return nil
			}
			// A retry with the same key must return the same revision.
			again, p, err := l.apply(w, rng.IntN(len(l.ports)))
			if outcomeOf(err, p) == tookEffect && again.Revision != resp.Revision {
				return fmt.Errorf("write %s was acknowledged at revision %d, but a retry with the same key returned revision %d", w.Key, resp.Revision, again.Revision)
			}
			return nil
		case rejected:
			return fmt.Errorf("server %d rejected write %s: %w", server, w.Key, err)
		case unknown:
			l.mu.Lock()
			w.Unknown++
			l.mu.Unlock()
		case noEffect:
			if w.Unknown == 0 && rng.IntN(4) == 0 {
				l.mu.Lock()
				w.Refused, w.ended = true, l.tick()
				l.counts.Refused++
				l.mu.Unlock()
				wait.Sleep(ctx, 20*time.Millisecond) // without a pause, immediate rejections would fill the ledger
				return nil
			}
		}
		select {
		case <-give.C:
			return fmt.Errorf("the outcome of write %s is still unknown after %v; the last error was: %w", w.Key, patience, err)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// throttle slows a writer down so that the number of unchecked writes stays below mostWrites during a long
// fault. The delay starts at 20 ms when there are manyWrites unchecked writes, and grows with their number.
// With this delay, three writers take about three minutes to reach mostWrites.
func (l *Ledger) throttle(ctx context.Context) {
	wait.Sleep(ctx, l.rest)
	l.mu.Lock()
	writes := len(l.writes)
	l.mu.Unlock()
	if writes < manyWrites {
		return
	}
	left := float64(max(mostWrites-writes, 1)) / (mostWrites - manyWrites)
	wait.Sleep(ctx, min(time.Duration(float64(20*time.Millisecond)/(left*left)), 10*time.Second))
}

func (l *Ledger) acknowledge(w *Write, revision uint64, again bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	w.Revision, w.ended = revision, l.tick()
	l.current[w.Document] = w
	l.counts.Acknowledged++
	if w.Unknown > 0 {
		l.counts.Unknown++
		if again {
			l.counts.Replayed++
		}
	}
}

func (l *Ledger) apply(w *Write, server int) (*ztv1.ApplyResponse, *peer.Peer, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	p := &peer.Peer{}
	resp, err := ztv1.NewAdminServiceClient(l.ports[server].Admin).Apply(ctx, &ztv1.ApplyRequest{
		Files: []*ztv1.File{{Name: "w.yaml", Content: document(w.Document, w.Value)}},
		Merge: true, IdempotencyKey: w.Key, Message: w.Key,
	}, grpc.Peer(p))
	return resp, p, err
}

// The test documents encode a number as two port numbers from this range. The range avoids the ports that
// proxies reserve.
const (
	firstPort = 20000
	portCount = 40000
)

// document returns a workload document that encodes a number in two port numbers.
func document(name string, value int) []byte {
	namespace, name, _ := strings.Cut(name, "/")
	return fmt.Appendf(nil, `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: %s, name: %s}
spec: {serves: [{name: v, port: 80, protocol: tcp, target: "127.0.0.1:%d"}, {name: w, port: 81, protocol: tcp, target: "127.0.0.1:%d"}]}
`, namespace, name, firstPort+value%portCount, firstPort+value/portCount)
}

// valueOf decodes the number from a document.
func valueOf(d *ztv1.Document) (int, error) {
	serves := d.GetWorkload().GetServes()
	if len(serves) != 2 {
		return 0, fmt.Errorf("the document was not written by this ledger: %v", d)
	}
	var low, high int
	for i, to := range []*int{&low, &high} {
		if _, err := fmt.Sscanf(serves[i].GetTarget(), "127.0.0.1:%d", to); err != nil {
			return 0, err
		}
	}
	return low - firstPort + portCount*(high-firstPort), nil
}

// recordCertificates remembers the serial numbers of issued certificates.
func (l *Ledger) recordCertificates(chains ...[][]byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, chain := range chains {
		if len(chain) == 0 {
			continue
		}
		c, err := x509.ParseCertificate(chain[0])
		if err != nil {
			return err
		}
		l.issued = append(l.issued, c.SerialNumber.Text(16))
		l.counts.Certificates++
	}
	return nil
}
