package ledger

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Readers runs one reader for each server until ctx is done. The readers read the documents that
// Ledger.Writers applies, with the default (linearizable) consistency. The parameter n is the number of
// writers. A read that fails because the cluster is unavailable, for example during a loss of quorum, is
// ignored.
func (l *Ledger) Readers(ctx context.Context, n int, seed uint64) error {
	errs := make([]error, len(l.ports))
	var wg sync.WaitGroup
	for server := range l.ports {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(seed, 1000+uint64(server)))
			for ctx.Err() == nil && errs[server] == nil {
				errs[server] = l.Read(fmt.Sprintf("w%d/d%d", rng.IntN(n), rng.IntN(l.docs)), server)
				wait.Sleep(ctx, max(l.rest, 20*time.Millisecond))
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Read reads a document from a server and records the result. It ignores the errors that a cluster without a
// quorum returns.
func (l *Ledger) Read(name string, server int) error {
	_, err := l.TryRead(name, server)
	return err
}

// TryRead is like Read, but also reports whether the server responded.
func (l *Ledger) TryRead(name string, server int) (answered bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	namespace, short, _ := strings.Cut(name, "/")
	l.mu.Lock()
	r := read{document: name, began: l.tick()}
	l.mu.Unlock()
	resp, err := ztv1.NewAdminServiceClient(l.ports[server].Admin).GetDocument(ctx, &ztv1.GetDocumentRequest{
		Kind: "Workload", Namespace: namespace, Name: short,
	})
	switch status.Code(err) {
	case codes.OK:
		if r.value, err = valueOf(resp.GetDocument().GetDocument()); err != nil {
			return true, err
		}
		r.revision = resp.GetDocument().GetRevision()
	case codes.NotFound:
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unknown, codes.Internal:
		return false, nil
	default:
		return false, fmt.Errorf("read document %s from server %d: %w", name, server, err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	r.ended = l.tick()
	l.reads = append(l.reads, r)
	l.counts.Reads++
	return true, nil
}
