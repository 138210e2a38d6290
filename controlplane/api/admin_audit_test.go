package api

import (
	"errors"
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// oneRecord is an audit log with a single record.
type oneRecord struct{ Audit }

func (oneRecord) ReadAudit(_ uint64, fn func(*state.Audit) error) error {
	return fn(&state.Audit{Record: &logv1.AuditRecord{Sequence: 1}})
}

// manyRecords is an audit log with more records than fit into one message.
type manyRecords struct{ Audit }

func (manyRecords) ReadAudit(_ uint64, fn func(*state.Audit) error) error {
	for n := range uint64(2 * auditBatch) {
		if err := fn(&state.Audit{Record: &logv1.AuditRecord{Sequence: n + 1}}); err != nil {
			return err
		}
	}
	return nil
}

// TestClientHangsUp checks that a client disconnecting while it reads the audit log is not reported as log
// corruption.
func TestClientHangsUp(t *testing.T) {
	t.Parallel()
	gone := errors.New("the client is gone")
	for name, log := range map[string]Audit{"one record": oneRecord{}, "many records": manyRecords{}} {
		sent := 0
		err := sendRecords(log, 1, 1000*auditBatch, func([][]byte) error { sent++; return gone })
		if !errors.Is(err, gone) || sent != 1 {
			t.Errorf("%s: got %v after %d messages, want %v after one", name, err, sent, gone)
		}
	}
}
