//go:build components

package edge_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
)

var tunnels = []step{
	{"psql", world.psqlTunnels},
	{"ssh", world.sshTransfer},
	{"instances", world.chooseInstance},
	{"access on request", world.accessOnRequest},
	{"workloads use the same ports", world.workloadCalls},
}

// The exit codes of a denied ztctl command, and of ssh without a connection.
const (
	exitDenied = 3
	exitSSH    = 255
)

// wantFailure checks the exit code and the message of a person's command.
func (w world) wantFailure(p *edgefleet.Person, command string, code int, texts ...string) {
	w.t.Helper()
	out, err := p.Try(command)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != code {
		w.t.Fatalf("%s: want exit code %d, got %v\n%s", command, code, err, out)
	}
	w.wantText(err.Error(), texts...)
}

func (w world) psqlTunnels() {
	p := w.Person("paula", "staff")
	w.wantText(p.Run(psql("select 6 * 7")), "42")
	const query = " psql -XAt -h {host} -p {port} -U " + serverUser + " -c 'select 6 * 7'"
	const otherUser = " -- setpriv --reuid " + serverUser + " env HOME=/nonexistent" + query
	for _, address := range []string{"127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"} {
		connect := "ztctl connect db.shop.mesh:pg --listen '" + address + "'"
		w.wantText(p.Run(connect+" --"+query), "42")
		w.wantFailure(p, connect+otherUser, 2, "another user of this machine")
		w.wantText(p.Run(connect+" --allow-other-users"+otherUser), "42")
	}

	// One local port serves several connections.
	printed, stdout := io.Pipe()
	program := p.Start("exec ztctl connect db.shop.mesh:5432 -o json", nil, stdout)
	go func() { <-program.Exited(); stdout.Close() }()
	var local struct {
		Host string
		Port int
	}
	w.Check(json.NewDecoder(printed).Decode(&local))
	go io.Copy(io.Discard, printed)
	for range 2 {
		w.wantText(p.Run(fmt.Sprintf("psql -XAt -h %s -p %d -U %s -c 'select generate_series(1, 50000)' | wc -l", local.Host, local.Port, serverUser)), "50000")
	}
	w.wantOnePassword(p)
	w.wantFailure(w.Person("peter", "contractors"), psql("select 1"), exitDenied, "ztctl explain")
}

func (w world) sshTransfer() {
	p := w.Person("sven", "staff")
	ssh, file := w.ssh.command+"db.shop.mesh ", w.ssh.dir+"/upload"
	p.Run("head -c 5000000 /dev/urandom >data && " + ssh + "'cat >" + file + "' <data && cmp data " + file + " && " + ssh + "cat " + file + " | cmp - data")
	w.wantOnePassword(p)
	w.wantFailure(w.Person("stella", "contractors"), ssh+"true", exitSSH, "ztctl explain")
}

func (w world) requestAccess(p *edgefleet.Person, reason string) (id string) {
	w.t.Helper()
	var r logintoken.AccessRequest
	w.Check(json.Unmarshal([]byte(p.Run("ztctl access request shop/oncall --for 1h -o json --reason "+reason)), &r))
	return r.ID
}

func (w world) accessOnRequest() {
	dana, olaf := w.Person("dana", "dev", "sre"), w.Person("olaf", "sre")
	bystander, _ := w.openSSH(w.Person("bea", "staff"))
	denied := func() {
		w.t.Helper()
		w.wantFailure(dana, w.ssh.command+"db.shop.mesh true", exitSSH, "ztctl access request shop/oncall")
	}
	denied()
	id := w.requestAccess(dana, "INC-42")
	w.wantFailure(dana, "ztctl access approve "+id, exitDenied, "your own request")
	denied()
	w.wantText(olaf.Run("ztctl access list"), id, dana.Email, "pending", "INC-42")
	w.wantText(olaf.Run("ztctl access approve "+id), "is approved")
	session, program := w.openSSH(dana)
	w.wantFailure(dana, psql("select 1"), exitDenied) // the grant has only the SSH port

	began := time.Now()
	olaf.Run("ztctl access revoke " + id)
	stream.WantEnded(w.t, session)
	w.figure("edge-access-revoke", began, revocationGoal)
	message, _ := program.Wait()
	w.wantText(message, "your access may have ended")
	denied()

	w.wantText(w.Ztctl("log"), "AccessRequest shop/"+id, "requested: grant shop/oncall for user:corp/"+dana.Subject, `reason "INC-42"`,
		"approved by user:corp/"+olaf.Subject, "revoked by user:corp/"+olaf.Subject)

	w.expireApproval(dana, olaf)
	denied()
	stream.WantOpen(w.t, bystander)
}

// expireApproval checks that a short approval ends an open session. On a busy machine, the approval may expire before
// the session starts, so each attempt gets more time.
func (w world) expireApproval(requester, approver *edgefleet.Person) {
	for seconds := 3; seconds < 200; seconds *= 3 {
		id := w.requestAccess(requester, fmt.Sprint("brief-", seconds))
		var approved logintoken.AccessRequest
		out, err := approver.Try(fmt.Sprintf("ztctl access approve %s --for %ds -o json", id, seconds))
		if json.Unmarshal([]byte(out), &approved) != nil {
			w.t.Fatalf("%v\n%s", err, out)
		}
		out, err = requester.Try(w.ssh.command + "db.shop.mesh 'echo started; while kill -0 $PPID; do sleep 1; done'")
		if time.Now().Before(approved.Until) {
			w.t.Fatalf("the session ended before the approval expired: %v", err)
		}
		if out == "started\n" {
			w.figure("edge-access-expiry", approved.Until, revocationGoal)
			return
		}
	}
	w.t.Fatal("no session started during an approval")
}

func (w world) workloadCalls() {
	app := w.Person("not-logged-in") // only provides a shell
	for command, want := range map[string]string{
		"psql -XAt -h " + w.callee.Egress + " -p 15432 -U " + serverUser + " -c 'select 6 * 7'": "42",
		w.ssh.command + "-p 12222 " + w.callee.Egress + " id -un":                               serverUser,
	} {
		w.wantText(app.Run(command), want)
	}
}
