package auditlog

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Export verifies one server's audit log as Read does, and writes it to w as one JSON record per
// line. If Export fails, the caller must discard the output, because a partial export looks like a
// complete log.
func Export(ctx context.Context, c ztv1.AdminServiceClient, w io.Writer) (*Chain, error) {
	chain, _, err := Read(ctx, c, func(b []byte) error {
		r, err := state.ReadAudit(b)
		if err != nil {
			return err
		}
		line, err := protojson.Marshal(r.Record)
		if err != nil {
			return err
		}
		_, err = w.Write(append(line, '\n'))
		return err
	})
	return chain, err
}

// AddExport verifies the output of Export and appends its records to the chain. The name parameter identifies
// the export in errors.
//
// The audit log of a restored cluster continues from the point of the backup. An export from such a cluster
// may therefore replace the last records of the chain. In that case, AddExport calls onRestore with the
// numbers of the first and last replaced records.
func (c *Chain) AddExport(name string, export io.Reader, onRestore func(firstLost, lastLost uint64)) error {
	lines := bufio.NewScanner(export)
	lines.Buffer(nil, 1<<20)
	for line := 1; lines.Scan(); line++ {
		r := &logv1.AuditRecord{}
		if err := protojson.Unmarshal(lines.Bytes(), r); err != nil {
			return fmt.Errorf("%s:%d: cannot parse audit record %d", name, line, c.sequence+1)
		}
		if line == 1 {
			if lost := c.undoTo(r); lost > 0 {
				onRestore(r.Sequence, r.Sequence+lost-1)
			}
		}
		b, err := state.EncodeAudit(r)
		if err == nil {
			err = c.add(b)
		}
		if err != nil {
			return fmt.Errorf("%s:%d: %w", name, line, err)
		}
	}
	return lines.Err()
}

// Matches reports whether a record passes the filters of a request, apart from its time and its position in the log.
func Matches(r *logv1.AuditRecord, req *ztv1.ListAuditRequest) bool {
	return strings.Contains(r.Who, req.Who) && strings.Contains(r.Method, req.Method) &&
		(req.Namespace == "" || slices.Contains(r.Namespaces, req.Namespace)) &&
		(req.Revision == 0 || r.Revision == req.Revision && r.Index == req.Revision)
}
