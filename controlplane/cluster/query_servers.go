package cluster

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// askTimeout limits how long AskAll waits for responses.
const askTimeout = 3 * time.Second

// AskAll calls all other servers concurrently. It returns their responses, the IDs of the servers that did
// not respond in time, and the IDs of the servers that are too old to support the RPC.
func AskAll[T any](ctx context.Context, c *Cluster, ask func(context.Context, ztv1.PeerServiceClient) (T, error)) (answers []T, unreachable, outdated []string) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var wg sync.WaitGroup
	var mu sync.Mutex // guards the return values
	for id, address := range c.Addresses() {
		wg.Go(func() {
			answer, err := AskOne(ctx, c, address, ask)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case status.Code(err) == codes.Unimplemented:
				outdated = append(outdated, id)
			case err != nil:
				unreachable = append(unreachable, id)
			default:
				answers = append(answers, answer)
			}
		})
	}
	wg.Wait()
	slices.Sort(unreachable)
	slices.Sort(outdated)
	return answers, unreachable, outdated
}

// AskOne calls the server at the given cluster address.
func AskOne[T any](ctx context.Context, c *Cluster, address string, ask func(context.Context, ztv1.PeerServiceClient) (T, error)) (answer T, err error) {
	conn, err := c.Conn(address)
	if err != nil {
		return answer, err
	}
	return ask(ctx, ztv1.NewPeerServiceClient(conn))
}
