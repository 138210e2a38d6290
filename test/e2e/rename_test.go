package e2e_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestRenamedPorts renames two ports under load, undoes that, and renames them again. No call may fail, and a connection from
// before the renames must stay open until its caller loses access.
func TestRenamedPorts(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp())
	named := func(web, tcp string) string {
		return strings.NewReplacer("name: http,", "name: "+web+",", "name: raw,", "name: "+tcp+",").Replace(base) + grantTo("web", web, "")
	}
	m.Apply(named("http", "raw") + grantTo("cart", "raw", ""))
	in, caller := m.Run("bank/ledger"), m.Run("bank/web")
	open, err := in.Dial(9000, m.EnrolAgent("bank/cart").SVID)
	check(t, err)
	defer open.Close()
	use := func() error {
		_, err := io.WriteString(open, "x\n")
		if err == nil {
			_, err = bufio.NewReader(open).ReadString('\n')
		}
		return err
	}
	check(t, use())

	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	call := func() error { return wantOK(caller.Call(client, http.MethodPost, ledger+":8080", "/")) }
	m.Until("the calls pass", func() bool { return call() == nil })
	load := zttest.StartCalls(t.Context(), 2, 0, func(context.Context) error { return call() })
	defer func() {
		if _, err := load.Stop(); err != nil {
			t.Error(err)
		}
	}()
	submit := func(spec string) {
		revision := m.Submit(spec).Revision // the proxy of cart is not running
		m.Until("the proxies have ACKed", func() bool { return min(m.Proxy(in.ID).AckedRevision, m.Proxy(caller.ID).AckedRevision) >= revision })
		check(t, call())
	}
	for _, names := range [][2]string{{"api", "db"}, {"http", "raw"}, {"api", "db"}, {"v2", "sql"}} {
		submit(named(names[0], names[1]) + grantTo("cart", names[1], ""))
		if err := use(); err != nil {
			t.Fatalf("with the names %v, the open connection has ended: %v", names, err)
		}
	}
	moved := strings.Replace(named("v2", "sql"), "port: 9000", "port: 9001", 1)
	submit(moved + grantTo("cart", "sql", ""))
	check(t, use())
	submit(moved)
	if err := use(); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the open connection should be terminated when its Grant is removed, got %v", err)
	}
}
