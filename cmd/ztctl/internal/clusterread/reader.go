// Package clusterread reads the data that takes more than one call to the admin API: all pages of the spec, a
// stream of decision records, and the input of an audit. The commands of ztctl and the web console share it.
// Errors from the API are returned unchanged.
package clusterread

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Reader reads from one cluster.
type Reader struct {
	API ztv1.AdminServiceClient
	// Timeout limits the time to list the documents, and the time to open the audit log.
	Timeout time.Duration
	// Retry, if set, repeats the attempt to open a stream of decision records. See client.Client.RetryRead.
	Retry func(context.Context, func(context.Context) error) error
}

// Documents returns the documents that match req, following pagination. It starts over if the spec changes
// between two pages.
func (r Reader) Documents(ctx context.Context, req *ztv1.ListDocumentsRequest) (*ztv1.ListDocumentsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, r.Timeout)
	defer cancel()
	var docs []*ztv1.StoredDocument
	for {
		page, err := r.API.ListDocuments(ctx, req, client.NoRetry())
		if req.PageToken != "" && status.Code(err) == codes.Aborted {
			docs, req.PageToken = nil, ""
			continue
		}
		if err != nil {
			return nil, err
		}
		docs = append(docs, page.Documents...)
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			page.Documents = docs
			return page, nil
		}
	}
}

// recordsSilence is how long a Reader waits for the next message in a stream of decision records. The responding
// server may itself wait up to two minutes for another server's records, so the value must exceed two
// minutes.
const recordsSilence = 3 * time.Minute

// These errors mean that a stream of decision records is incomplete.
var (
	ErrSilent    = errors.New("the server has not sent any records for several minutes")
	ErrClosed    = errors.New("the server closed the stream before sending all records")
	ErrNoRecords = errors.New("the server runs an older version that does not store decision records")
)

// Decisions calls f for each decision record that matches req, in no particular order. It returns a
// summary of how complete the records are. It stops at the first error from f.
func (r Reader) Decisions(ctx context.Context, req *ztv1.ListDecisionsRequest, f func(*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var stream ztv1.AdminService_ListDecisionsClient
	var resp *ztv1.ListDecisionsResponse
	receive := func() (err error) {
		defer time.AfterFunc(max(r.Timeout, recordsSilence), func() { cancel(ErrSilent) }).Stop()
		resp, err = stream.Recv()
		return err
	}
	open := func(context.Context) (err error) { // use the outer ctx, because the stream outlives the per-call timeout
		if stream, err = r.API.ListDecisions(ctx, req); err != nil {
			return err
		}
		return receive()
	}
	var err error
	if r.Retry != nil {
		err = r.Retry(ctx, open)
	} else {
		err = open(ctx)
	}
	for ; err == nil; err = receive() {
		for _, record := range resp.Records {
			if err := f(record); err != nil {
				return nil, err
			}
		}
		if resp.Coverage != nil {
			return resp.Coverage, nil
		}
	}
	switch {
	case errors.Is(context.Cause(ctx), ErrSilent):
		return nil, ErrSilent
	case errors.Is(err, io.EOF):
		return nil, ErrClosed
	case status.Code(err) == codes.Unimplemented:
		return nil, ErrNoRecords
	}
	return nil, err
}
