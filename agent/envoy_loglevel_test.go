package agent

import (
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// TestUnknownLogLevelWithholdsCredentials adopts an Envoy whose admin interface fails.
func TestUnknownLogLevelWithholdsCredentials(t *testing.T) {
	dir, err := os.MkdirTemp("", "zt") // keeps the socket's path short
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	files := datadir.NewRuntimeFiles(datadir.Dir(dir), slog.New(slog.DiscardHandler))
	a := &Agent{runtime: files, envoy: envoyproc.NewAdmin(files, datadir.AdminSocket)}
	if err := a.lowerLogLevels(t.Context()); err != nil {
		t.Errorf("without a running Envoy: %v", err)
	}
	l, err := net.Listen("unix", files.Path(datadir.AdminSocket))
	if err != nil {
		t.Fatal(err)
	}
	admin := &httptest.Server{Listener: l, Config: &http.Server{Handler: http.NotFoundHandler()}}
	admin.Start()
	defer admin.Close()
	if a.lowerLogLevels(t.Context()) == nil {
		t.Error("an Envoy with an unknown log level may receive credentials")
	}
}
