//go:build system

package gameday

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"net"
	"time"

	"github.com/lib/pq"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

const (
	postgresUser = "postgres"
	postgresPort = "5433" // the port of the server, and the local port of its caller
)

// steady has the machines whose programs no step restarts. Restarting an Envoy ends its connections, and restarting a
// gateway's agent ends its tunnels, so only connections between these machines can last for the whole run.
type steady struct {
	gateway  *edgefleet.Instance // a second instance of the gateway
	teller   *edgefleet.Instance // only calls
	vault    *edgefleet.Instance // the only instance of its workload; serves HTTP and PostgreSQL
	postgres *zttest.Process     // belongs to the machine of vault
}

func (s steady) instances() []*edgefleet.Instance {
	return []*edgefleet.Instance{s.gateway, s.teller, s.vault}
}

// startSteady starts the applications of the steady machines, and adds their documents.
func (w *world) startSteady() {
	s := &w.steady
	s.gateway, s.teller, s.vault = w.NewInstance("gateway-2", edgefleet.Gateway), w.NewInstance("teller", "data/teller"), w.NewInstance("vault", "data/vault")
	for _, i := range s.instances() {
		i.FullDrain = true
	}
	w.isolate(s.gateway)
	w.isolate(s.teller)
	host := w.NewAddress()
	s.postgres, _ = w.DaemonAs(postgresUser, "postgres", `PATH=$(printf '%s:' /usr/lib/postgresql/*/bin)$PATH
initdb -D db --auth=trust --no-sync --no-locale
echo 'host all all 127.0.0.0/8 trust' >db/pg_hba.conf
exec postgres -D db -h `+host+` -p `+postgresPort+` -k '' -c fsync=off`)
	const ports = "{name: http, port: 8080, protocol: http, upgrades: [websocket], target: %q}, {name: pg, port: 5432, protocol: tcp, target: %q}"
	maps.Copy(w.Documents, zttest.Documents{
		"Workload data/teller": `{tcpCalls: [{service: "vault:pg", localPort: ` + postgresPort + "}]}",
		"Workload data/vault":  fmt.Sprintf("{serves: ["+ports+"]}", w.app.serve(w.T, "data/vault:http"), host+":"+postgresPort),
		"Grant data/home":      grant("workloads: [teller]", toVault, "paths: [/home/**]"),
		"Grant data/sockets":   grant("workloads: [teller]", toVault, "paths: [/home/**], upgrades: [websocket]"),
		"Grant data/teller":    grant("workloads: [teller]", toPostgres, ""),
		"Grant data/tunnels":   grant(members("staff"), toPostgres, ""),
		vaultGrant.key:         vaultGrant.variants[0],
	})
}

const (
	toVault    = "services: [vault], ports: [http]"
	toPostgres = "services: [vault], ports: [pg]"
)

// vaultGrant is narrowed only while its callee is cut off from the servers.
var vaultGrant = httpGrant("Grant data/clerk", "workloads: [bank/clerk]", toVault)

func (d *day) steadyBystanders() []*bystander {
	s := d.steady
	inside, outside := d.viaSidecar(s.teller, s.vault), d.viaSidecar(s.gateway, s.vault)
	return []*bystander{
		{name: "a transaction", via: inside, steady: true, connect: transaction(s.teller.Egress + ":" + postgresPort)},
		{name: "a transaction in a tunnel", via: outside, steady: true, connect: transaction(d.startTunnel(s.gateway, "vault.data.mesh:pg"))},
		{name: "an event stream", via: inside, steady: true, connect: d.events()},
		{name: "a WebSocket", via: inside, steady: true, connect: d.socket()},
	}
}

// transaction begins a transaction in PostgreSQL. Each call checks that the server still runs the same transaction.
func transaction(address string) connector {
	return func(ctx context.Context, _ path) (func() error, error) {
		server, err := pq.NewConnector("postgres://" + postgresUser + "@" + address + "/postgres?sslmode=disable")
		if err != nil {
			return nil, err
		}
		server.Dialer(dialer{ctx})
		db := sql.OpenDB(server)
		context.AfterFunc(ctx, func() { db.Close() })
		tx, err := db.Begin()
		if err != nil {
			return nil, err
		}
		const query = "select txid_current()"
		var first int64
		err = tx.QueryRow(query).Scan(&first)
		return func() error {
			var id int64
			err := tx.QueryRow(query).Scan(&id)
			if err == nil && id != first {
				err = fmt.Errorf("got the transaction %d, want %d", id, first)
			}
			return err
		}, err
	}
}

// dialer opens connections that last as long as a context. The driver's own cancellation needs a server that responds.
type dialer struct{ ctx context.Context }

func (d dialer) Dial(_, address string) (net.Conn, error) { return dial(d.ctx, address) }

func (d dialer) DialTimeout(_, address string, _ time.Duration) (net.Conn, error) {
	return dial(d.ctx, address)
}
