package cluster

import (
	"context"
	"time"

	"google.golang.org/grpc"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// FillAudit fetches missing audit records from the other servers until ctx is canceled. The store accepts the
// records only if they fit into the hash chain.
func (c *Cluster) FillAudit(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		for _, hole := range c.cfg.Store.AuditHoles() {
			for id, address := range c.Addresses() {
				conn, err := c.Conn(address)
				if err == nil {
					err = fetchAudit(ctx, c.cfg.Store, conn, &ztv1.FetchAuditRequest{First: hole.First, Last: hole.Last})
				}
				if err == nil {
					c.cfg.Logger.Info("audit records fetched", "first", hole.First, "last", hole.Last, "server", id)
					break
				}
				c.cfg.Logger.Debug("audit records not fetched", "first", hole.First, "last", hole.Last, "server", id, "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// fetchAudit fills one gap in the audit log with records from another server.
func fetchAudit(ctx context.Context, s *store.Store, conn grpc.ClientConnInterface, req *ztv1.FetchAuditRequest) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	stream, err := ztv1.NewPeerServiceClient(conn).FetchAudit(ctx, req)
	if err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	var batch [][]byte
	return s.FillAudit(store.AuditRange{First: req.First, Last: req.Last}, first.LetGo, func() ([]byte, error) {
		for len(batch) == 0 {
			resp, err := stream.Recv()
			if err != nil {
				return nil, err // io.EOF at the end
			}
			batch = resp.Records
		}
		b := batch[0]
		batch = batch[1:]
		return b, nil
	})
}
