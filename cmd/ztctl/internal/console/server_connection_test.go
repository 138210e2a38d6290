package console

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestOutage stops the servers one after another.
func TestOutage(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 3})
	m.WaitJoined()
	revision := m.Submit(doc("Workload", "shop/web", "")).Revision
	// A follower learns of a commit from the leader's next message, so wait for that before stopping any server.
	m.Until("the last server has applied the revision", func() bool {
		own, err := m.Servers[2].Admin().ListDocuments(t.Context(), &ztv1.ListDocumentsRequest{Stale: true})
		return err == nil && own.Revision == revision
	})
	b := open(t, m.Contexts(m.Servers...))
	session := &consolev1.GetSessionResponse{}
	hasLeader := func() bool {
		return b.try(session, "/console/v1/session") == nil && session.Leader != "" && session.Staleness == nil
	}
	m.Until("the console sees a leader", hasLeader)

	m.Servers[0].Stop()
	m.Until("the console uses the remaining servers", hasLeader)

	m.Servers[1].Stop()
	m.Until("the session is stale", func() bool {
		return b.try(session, "/console/v1/session") == nil && session.Staleness != nil && session.Leader == ""
	})
	if got := get(b, &consolev1.GetMapResponse{}, "/console/v1/map"); len(got.Nodes) != 1 || got.Staleness == nil {
		t.Errorf("the map without a leader is %v", got)
	}
	if got := get(b, &ztv1.GetStatusResponse{}, "/v1alpha1/status"); len(got.Servers) != 3 || got.Staleness == nil {
		t.Errorf("the status without a leader is %v", got)
	}

	m.Servers[2].Stop()
	m.Until("the console reports the outage", func() bool {
		failed := b.try(session, "/console/v1/session")
		return failed.GetReason() == "unavailable" && strings.Contains(failed.Hint, "servers are running")
	})
}

// TestCredentialChanges checks that the console explains a rejected credential, and uses a new one without a restart.
func TestCredentialChanges(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	contexts, clock := editorContexts(t, m, "alice", "shop"), &mesh.Clock{}
	b := openWith(t, func() (*client.Client, error) { return client.Open(contexts, "", client.Options{Now: clock.Now}) })
	session := get(b, &consolev1.GetSessionResponse{}, "/console/v1/session")
	if session.User != "alice" || session.Role != "editor" || strings.Join(session.Namespaces, ",") != "shop" {
		t.Fatalf("the session is %v", session)
	}
	mesh.Retry(m, "the editor is removed", func() (*ztv1.RemoveAdminResponse, error) {
		return m.Admin().RemoveAdmin(t.Context(), &ztv1.RemoveAdminRequest{Name: "alice", IdempotencyKey: "remove"})
	})
	m.Until("the credential is rejected", func() bool { return b.try(session, "/console/v1/session").GetReason() == "login" })

	const decades = 20 * 365 * 24 * time.Hour
	clock.Advance(decades)
	if failed := b.try(session, "/console/v1/session"); failed.GetReason() != "login" || !strings.Contains(failed.Message, "expired") || failed.Hint != "log in" {
		t.Errorf("the error for an expired credential is %v", failed)
	}
	clock.Advance(-decades)

	if err := os.Rename(editorContexts(t, m, "bob", "bank"), contexts); err != nil {
		t.Fatal(err)
	}
	if got := get(b, session, "/console/v1/session"); got.User != "bob" {
		t.Errorf("the session with the new credential is %v", got)
	}
}
