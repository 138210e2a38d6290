//go:build soak && linux

package soak

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// grant creates, uses and deletes a Grant with a new name.
func (m *mesh) grant(ctx context.Context, n int) error {
	key, path := fmt.Sprint("Grant shop/g", n), fmt.Sprint("/granted/p", n)
	return errors.Join(
		m.apply(ctx, zttest.Documents{key: readGrant("web", path)}),
		fleet.Get(ctx, m.reused, m.web.Egress, orders, path),
		m.apply(ctx, zttest.Documents{key: ""}),
		fleet.WantDenied(fleet.Get(ctx, m.reused, m.web.Egress, orders, path)),
	)
}

// instance creates a workload with a new name. Its instance enrolls, is killed and restarted, is blocked, and leaves.
func (m *mesh) instance(ctx context.Context, n int) (err error) {
	name := fmt.Sprint("guest", n)
	i := &edgefleet.Instance{Name: name, Workload: "shop/" + name, Address: m.guest.Address, Egress: m.guest.Egress}
	workload, grant := "Workload "+i.Workload, "Grant "+i.Workload
	defer func() {
		if i.Agent != nil {
			i.Agent.Stop(patience)
		}
		err = errors.Join(err, m.apply(ctx, zttest.Documents{workload: "", grant: ""}), os.RemoveAll(m.Path(name)))
	}()
	call := func() error { return fleet.Get(ctx, m.once, i.Egress, orders, "/open/"+name) }
	served := func() error { return poll.Until(ctx, call) }
	for _, step := range []func() error{
		func() error {
			return m.apply(ctx, zttest.Documents{workload: "{}", grant: readGrant(name, "/open/**")})
		},
		func() error { return m.enroll(ctx, i) },
		served,
		func() error { i.Agent.Kill(); return m.startAgent(i) },
		served,
		func() error { return m.confirm(ctx, "block", i.Workload, "--reason", "soak", "--for", "10m") },
		func() error { return wantBlocked(call()) },
		func() error { return m.confirm(ctx, "unblock", i.Workload) },
		served,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// wantBlocked also accepts status 503, which a caller receives while a new Block closes its connections.
func wantBlocked(err error) error {
	if err != nil && strings.HasPrefix(err.Error(), "503 ") {
		return nil
	}
	return fleet.WantDenied(err)
}

// restartServer stops or kills the second or the third server, and starts it again.
func (m *mesh) restartServer(ctx context.Context, n int) error {
	m.logins.Lock()
	defer m.logins.Unlock()
	s := m.Servers[1+n%2]
	if n/2%2 == 0 {
		s.Kill()
	} else {
		s.Stop(patience)
	}
	stopped := s.Process
	if err := s.Start(m.Site); err != nil {
		s.Process = stopped
		return err
	}
	if err := s.Ready(ctx); err != nil {
		return err
	}
	// The apply returns when the cluster has a leader and the proxies have confirmed it.
	return errors.Join(m.apply(ctx, nil), poll.Until(ctx, func() error {
		return m.wantStatus(http.StatusSeeOther, edgefleet.LoginURL+logintoken.LoginPath+"?/", "")
	}))
}

func (m *mesh) replaceCertificate(ctx context.Context, _ int) error {
	certificate, key := m.CA.IssueFiles("*.corp.example")
	return m.confirm(ctx, "credential", "set", "edge/corp", "--cert", certificate, "--key", key)
}

// rotateKey replaces the key-encryption key, and drops the old one.
func (m *mesh) rotateKey(ctx context.Context, _ int) error {
	out, err := m.ztctl(ctx, "key", "status", "-o", "json")
	if err != nil {
		return err
	}
	var before struct{ Current string }
	if err := json.Unmarshal([]byte(out), &before); err != nil {
		return err
	}
	if err := m.confirm(ctx, "key", "rotate"); err != nil {
		return err
	}
	_, err = m.ztctl(ctx, "key", "drop", before.Current)
	return err
}

// command returns an activity that runs ztctl.
func (m *mesh) command(args ...string) func(context.Context, int) error {
	return func(ctx context.Context, _ int) error {
		_, err := m.ztctl(ctx, args...)
		return err
	}
}
