//go:build components

package edge_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
)

// serverUser runs both servers, and is the account on the SSH server. PostgreSQL refuses to run as root. For any user
// but root, sshd needs no /run/sshd, and it needs only an account with a shell.
const serverUser = "postgres"

// serve runs a script as serverUser in a new directory. It returns a function that waits until the script listens on
// an address.
func (w world) serve(name, address, script string) (dir string, await func()) {
	w.t.Helper()
	p, dir := w.DaemonAs(serverUser, name, script)
	return dir, func() {
		w.t.Helper()
		w.Check(p.Await(w.Context(), "a connection", func(context.Context) error {
			conn, err := net.Dial("tcp", address)
			if err == nil {
				conn.Close()
			}
			return err
		}))
	}
}

// postgresName is the name in the certificate of PostgreSQL. It has no DNS record.
const postgresName = "reports.db.cloud.example"

// startPostgres returns the address of a server that trusts every client, and offers TLS. It does not wait for the server.
// The server ends the queries of lost clients, which would otherwise delay its shutdown.
func (w world) startPostgres() (address string) {
	w.t.Helper()
	host := w.NewAddress()
	certificate, key := w.CA.IssuePEM(postgresName)
	w.serve("postgres", host+":5433", `PATH=$(printf '%s:' /usr/lib/postgresql/*/bin)$PATH
initdb -D db --auth=trust --no-sync --no-locale
echo 'host all all 127.0.0.0/8 trust' >db/pg_hba.conf
umask 077
echo '`+certificate+`' >db/server.crt
echo '`+key+`' >db/server.key
exec postgres -D db -h `+host+` -p 5433 -k '' -c ssl=on -c client_connection_check_interval=1s -c fsync=off`)
	return host + ":5433"
}

// psql returns a command that runs a query through a tunnel.
func psql(query string) string {
	return "ztctl connect db.shop.mesh:pg -- psql -XAt -h {host} -p {port} -U " + serverUser + " -c '" + query + "'"
}

// sshServer is an OpenSSH server that uses nothing from /etc/ssh, and neither does its client.
type sshServer struct {
	address string
	dir     string // the server can write here
	command string // the start of an ssh command line, which reaches hosts below .mesh through the gateway
}

// startSSHD starts a server, but does not set up a client.
func (w world) startSSHD() *sshServer {
	w.t.Helper()
	s := &sshServer{address: w.NewAddress() + ":2223"}
	dir, await := w.serve("sshd", s.address, `ssh-keygen -q -t ed25519 -N '' -f host
ssh-keygen -q -t ed25519 -N '' -f client
cat >config <<END
ListenAddress `+s.address+`
HostKey $PWD/host
AuthorizedKeysFile $PWD/client.pub
AuthenticationMethods publickey
KexAlgorithms curve25519-sha256
PermitUserRC no
PidFile none
StrictModes no
END
exec /usr/sbin/sshd -D -e -f config`)
	await()
	s.dir = dir
	return s
}

func (w world) startSSH() *sshServer {
	w.t.Helper()
	s := w.startSSHD()
	hostKey, err := os.ReadFile(filepath.Join(s.dir, "host.pub"))
	w.Check(err)
	w.Check(os.WriteFile(w.Path("known_hosts"), append([]byte("db "), hostKey...), 0o600))
	w.Check(os.WriteFile(w.Path("ssh_config"), fmt.Appendf(nil, `Host *.mesh
  Port 2222
  ProxyCommand ztctl connect --stdio %%h %%p
Host *
  User %s
  IdentityFile %s/client
  IdentitiesOnly yes
  BatchMode yes
  HostKeyAlias db
  UserKnownHostsFile %s
  GlobalKnownHostsFile none
`, serverUser, s.dir, w.Path("known_hosts")), 0o600))
	s.command = "ssh -F " + w.Path("ssh_config") + " "
	return s
}

// openSSH starts a silent SSH session through the gateway.
func (w world) openSSH(p *edgefleet.Person) (*stream.Echo, *edgefleet.Program) {
	w.t.Helper()
	stdin, out, err := os.Pipe()
	w.Check(err)
	w.t.Cleanup(func() { stdin.Close(); out.Close() })
	echo, stdout := io.Pipe()
	program := p.Start(w.ssh.command+"db.shop.mesh cat", stdin, stdout)
	go func() { <-program.Exited(); stdout.Close() }()
	s := stream.New("ssh of "+p.User, out)
	go s.Receive(echo)
	stream.WantOpen(w.t, s)
	return s, program
}
