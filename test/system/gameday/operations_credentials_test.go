//go:build system

package gameday

import (
	"net"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

const (
	payCredential = "Credential " + payKey
	payService    = "Service shop/pay"
)

// editCredential adds a host, under which the probes must keep arriving with the key. It then suspends the key, under
// which no probe may arrive, and undoes that edit. Finally, it undoes a replacement of the key.
func (d *day) editCredential() {
	host := d.unique("pay") + ".localhost"
	d.undoable(nil)
	original := d.revisions[len(d.revisions)-1]
	d.remember(d.commit(d.withholding(zttest.Documents{
		payCredential: strings.Replace(d.documents[payCredential], "hosts: [", "hosts: ["+host+", ", 1),
		payService:    strings.Replace(d.documents[payService], "hosts: [", "hosts: ["+host+", ", 1),
	})))
	d.suspendPayKey(d.withholding(pick(d, d.renamedPayHeader, d.movedPayService)()))
	d.remember(d.commit(d.returningTo(original)))

	key := d.secrets[payKey]
	d.setSecret(payKey, d.newSecret(payKey))
	d.journal.note("ztctl credential undo %s", payKey)
	d.ztctl(0, nil, "credential", "undo", payKey, "--timeout", patience.String())
	d.secrets[payKey] = key
	d.checkQuiet()
}

// renamePayHeader suspends the key, optionally while the agent that holds it is paused.
func renamePayHeader(pause bool) func(*day) {
	return func(d *day) {
		d.undoable(nil)
		c := d.withholding(d.renamedPayHeader())
		if pause {
			c = c.pausing(d.web)
		}
		d.suspendPayKey(c)
	}
}

func (d *day) renamedPayHeader() zttest.Documents {
	return zttest.Documents{payCredential: strings.Replace(d.documents[payCredential], "name: authorization", "name: idempotency-key", 1)}
}

// movedPayService returns an edit that sends the calls to another server, which would answer them.
func (d *day) movedPayService() zttest.Documents {
	_, port, err := net.SplitHostPort(d.app.serve(d.T, "shop/pay:external"))
	d.Check(err)
	return zttest.Documents{payService: regexp.MustCompile(`port: \d+`).ReplaceAllString(d.documents[payService], "port: "+port)}
}

// withholding is like applying, for an edit whose dry run must announce that the key is not sent somewhere.
func (d *day) withholding(edits zttest.Documents) change {
	d.T.Helper()
	c := d.applying(edits)
	var dry dryRun
	d.ztctl(0, &dry, append(slices.Clone(c.args), "--dry-run")...)
	if !slices.Contains(dry.Warnings, struct{ Code, Path string }{valuebinding.CodeExceeded, payCredential}) || dry.erasures() != nil {
		d.failf("the dry run has the warnings %v, want it to announce that %s is withheld, and no erasure", dry.Warnings, payKey)
	}
	return c
}

// suspendPayKey commits a change that suspends the key, and undoes it. Later steps never roll back to that revision.
func (d *day) suspendPayKey(c change) {
	d.T.Helper()
	before := d.revisions[len(d.revisions)-1]
	d.suspended = payKey
	d.commit(c)
	d.suspended = ""
	d.remember(d.commit(d.returningTo(before)))
}
