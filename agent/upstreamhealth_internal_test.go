package agent

import (
	"crypto/x509"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestReadingWithoutEnvoy checks both the field that current servers read and the text that older servers match.
func TestReadingWithoutEnvoy(t *testing.T) {
	a := &Agent{now: time.Now, envoy: envoyproc.NewAdmin(datadir.FindRuntimeFiles(datadir.Dir(t.TempDir())), datadir.AdminSocket)}
	var instance datadir.Instance
	instance.SVID = &identity.KeyPair{Chain: []*x509.Certificate{{}}}
	a.instance.Store(&instance)
	got := a.upstreamHealth(t.Context(), nil)
	if got.Failure != ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE || !strings.HasPrefix(got.Error, xds.NoEnvoyReading) {
		t.Errorf("got %v, want a reading that reports an unresponsive Envoy", got)
	}
}
