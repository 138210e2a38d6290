//go:build system

package gameday

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// An operation is one kind of step. It makes its random choices with pick, and its changes with the methods of day,
// which check the invariants and arrange for the undo.
type operation struct {
	name   string
	weight int // how often it occurs in each round
	// possible may be nil. While it returns false, earlier steps are undone.
	possible func(*day) bool
	run      func(*day)
}

var operations = []operation{
	{"change a Grant", 2, nil, func(d *day) { d.do(d.applying(d.otherGrant(pick(d, grants...)))) }},
	{"narrow a Grant", 1, func(d *day) bool { return d.wideGrants() != nil }, (*day).narrowGrant},
	{"remove a Grant", 1, func(d *day) bool { return d.wideGrants() != nil }, (*day).removeGrant},
	{"change a route's headers and weights", 1, nil, func(d *day) { d.do(d.applying(d.otherRelease())) }},
	{"change a route's rules", 2, nil, func(d *day) { d.do(d.applying(d.otherRules())) }},
	{"set a header that looks like a command of Envoy", 1, (*day).lacksCommandLikeHeader, (*day).setCommandLikeHeader},
	{"add, change or remove a route that shares a host", 1, nil, vary(prefixRoute)},
	{"add or remove a wildcard route", 1, nil, vary(wildcardRoute)},
	{"add or remove a plain HTTP route", 1, nil, vary(plainRoute)},

	{"split a Service between subsets", 1, nil, startSplit(bySubset)},
	{"split a Service between workloads", 1, nil, startSplit(byWorkload)},
	{"complete a split and delete its ServiceRoute", 1, nil, (*day).completeSplit},

	{"block a workload", 1, func(d *day) bool { return d.freeWorkloads() != nil }, func(d *day) { d.blockWorkload(pick(d, d.freeWorkloads()...), nil) }},
	{"block an instance", 1, func(d *day) bool { return d.webCalls() != nil }, (*day).blockInstance},
	{"block a person by subject", 1, hasFreePeople, blockBy(func(p *person) string { return "corp:" + p.Subject })},
	{"block a person by provider/subject", 1, hasFreePeople, blockBy(func(p *person) string { return "corp/" + p.Subject })},
	{"block a person by email address", 1, hasFreePeople, blockBy(func(p *person) string { return "corp:" + p.Email })},
	{"end a person's logins", 1, func(d *day) bool { return d.loggedIn() != nil }, (*day).endLogins},

	{"roll back", 1, nil, (*day).rollBack},
	{"roll back one namespace", 2, nil, (*day).rollBackNamespace},

	{"set a secret", 1, nil, (*day).replaceSecret},
	{"unset a secret", 1, hasSecrets, func(d *day) { d.undoable(nil); d.setSecret(pick(d, payKey, storeCertificate), "") }},
	{"remove an API key's Credential", 1, hasSecrets, (*day).removePayKey},
	{"remove a certificate's Credential", 1, hasSecrets, (*day).removeStoreCertificate},
	{"add a host to a Credential", 1, hasSecrets, func(d *day) { d.do(d.wideningPayKey()) }},
	{"rename a Credential's header", 1, hasSecrets, renamePayHeader(false)},
	{"edit a Credential and undo it", 1, (*day).webHoldsPayKey, (*day).editCredential},

	{"edit a listener", 1, nil, (*day).editListener},
	{"retire a workload", 1, nil, (*day).retireWorkload},

	{"restart the leader", 1, nil, func(d *day) { d.restartServer(0) }},
	{"restart a follower", 1, nil, func(d *day) { d.restartServer(pick(d, 1, 2)) }},
	{"lose the server that has issued a login", 1, nil, (*day).loseServerOfLogin},
	{"record people while the servers restart", 1, nil, (*day).recordPeople},
	{"restart the gateway", 1, nil, func(d *day) { d.restartAgent(d.gateway) }},
	{"restart a sidecar", 1, nil, func(d *day) { d.restartAgent(pick(d, d.instances()[1:]...)) }},
	{"crash the gateway's agent", 1, nil, func(d *day) { d.crashAgent(d.gateway) }},
	{"crash the gateway's agent and block a person", 1, hasFreePeople, (*day).blockAcrossCrash},
	{"crash a sidecar's agent", 2, nil, func(d *day) { d.crashAgent(pick(d, d.instances()[1:]...)) }},
	{"upgrade an agent", 2, nil, func(d *day) { d.upgradeAgent(pick(d, d.instances()...)) }},
	{"upgrade Envoy", 1, nil, func(d *day) { d.upgradeEnvoy(pick(d, d.gateway, d.orders, d.ledger, d.clerk)) }},
	{"pause a required proxy's agent", 1, hasFreePeople, (*day).pauseRequired},
	{"pause the gateway's agent and change a route", 1, nil, func(d *day) { d.do(d.applying(d.otherRules()).pausing(d.gateway)) }},
	{"pause a caller's agent and change a split", 1, nil, (*day).pauseSplitCaller},
	{"pause an optional proxy's agent", 1, (*day).webCallsLedger, func(d *day) { d.blockWorkload(d.web, d.ledger) }},
	{"pause an agent that needs a new secret", 1, hasSecrets, (*day).pauseHolder},
	{"pause an agent that holds a suspended secret", 1, (*day).webHoldsPayKey, renamePayHeader(true)},
}

// slowOperations take about a minute each, because they outlast the product's default timeouts.
var slowOperations = []operation{
	{"pause the database's VM", 1, nil, func(d *day) { d.pauseVM(d.steady.vault, d.steady.postgres) }},
	{"pause a caller's VM", 1, nil, func(d *day) { d.pauseVM(pick(d, d.steady.teller, d.steady.gateway)) }},
	{"cut a machine off from the servers", 1, nil, (*day).serveWhileCutOff},
	{"cut a machine off and narrow its Grant", 1, (*day).clerkWritesToVault, (*day).revokeWhileCutOff},
}

func (d *day) unique(prefix string) string {
	d.serial++
	return fmt.Sprint(prefix, d.serial)
}

func filter[E any](list []E, keep func(E) bool) (out []E) {
	for _, e := range list {
		if keep(e) {
			out = append(out, e)
		}
	}
	return out
}

// A revision is an earlier version of the spec files.
type revision struct {
	number    uint64
	documents zttest.Documents
}

func (d *day) remember(number uint64) {
	d.revisions = append(d.revisions, revision{number, d.documents})
}

// do commits a change to the spec files. Its undo is an apply or a rollback.
func (d *day) do(c change) {
	d.T.Helper()
	before := d.revisions[len(d.revisions)-1]
	d.undoable(func() { d.remember(d.commit(d.returningTo(before))) })
	d.remember(d.commit(c))
}

// returningTo returns an apply or a rollback that restores a revision.
func (d *day) returningTo(r revision) change {
	if pick(d, true, false) {
		return d.rollingBack(r)
	}
	return d.replacing(r.documents)
}

// applying returns the change that edits some documents. An empty spec removes a document.
func (d *day) applying(edits zttest.Documents) change { return d.replacing(with(d.documents, edits)) }

func (d *day) replacing(documents zttest.Documents) change {
	return change{args: []string{"apply", "-f", d.write("spec.yaml", documents)}, documents: documents, blocks: d.blocks}
}

func (d *day) rollingBack(to revision) change {
	return change{args: []string{"rollback", fmt.Sprint(to.number)}, documents: to.documents, blocks: d.blocks}
}

// otherGrant returns an edit that adds, widens, narrows or removes a Grant.
func (d *day) otherGrant(g changingGrant) zttest.Documents { return d.otherVariant(g.key, g.variants) }

func (d *day) otherVariant(key string, variants []string) zttest.Documents {
	return zttest.Documents{key: pick(d, filter(variants, func(v string) bool { return v != d.documents[key] })...)}
}

func (d *day) otherGrantIn(namespace string) zttest.Documents {
	return d.otherGrant(pick(d, filter(grants, func(g changingGrant) bool { return inNamespace(g.key, namespace) })...))
}

func inNamespace(key, namespace string) bool { return strings.Contains(key, " "+namespace+"/") }

// wideGrants returns the Grants that are in their first variant.
func (d *day) wideGrants() []changingGrant {
	return filter(grants, func(g changingGrant) bool { return d.documents[g.key] == g.variants[0] })
}

func (d *day) narrowGrant() {
	g := pick(d, d.wideGrants()...)
	d.do(d.applying(zttest.Documents{g.key: pick(d, g.variants[1:len(g.variants)-1]...)}))
}

func (d *day) removeGrant() {
	d.do(d.applying(zttest.Documents{pick(d, d.wideGrants()...).key: ""}))
}

// rollBack first makes a change, so that at least one earlier revision differs from the current one.
func (d *day) rollBack() {
	d.do(d.applying(d.otherGrant(pick(d, grants...))))
	d.do(d.rollingBack(pick(d, filter(d.revisions, func(r revision) bool { return !maps.Equal(r.documents, d.documents) })...)))
}

// rollBackNamespace restores a revision since which both the namespace and another one have changed.
func (d *day) rollBackNamespace() {
	edits := d.otherGrantIn("shop")
	maps.Copy(edits, d.otherGrantIn("bank"))
	d.do(d.applying(edits))
	namespace := pick(d, "shop", "bank")
	own := func(r revision) []string {
		return filter(differences(r.documents, d.documents), func(key string) bool { return inNamespace(key, namespace) })
	}
	to := pick(d, filter(d.revisions, func(r revision) bool {
		return own(r) != nil && len(own(r)) < len(differences(r.documents, d.documents))
	})...)
	restored := zttest.Documents{}
	for _, key := range own(to) {
		restored[key] = to.documents[key]
	}
	c := d.rollingBack(revision{to.number, with(d.documents, restored)})
	c.args, c.scope = append(c.args, "-n", namespace), func(p *probe) bool { return strings.HasPrefix(p.service, namespace+"/") }
	d.do(c)
}

func hasSecrets(d *day) bool { return len(d.secrets) == len(credentials) }

func (d *day) newSecret(name string) string {
	if name == payKey {
		return d.unique("key")
	}
	certificate, key := d.CA.IssuePEM(map[string]string{storeCertificate: storeHost, mainCertificate: "*.corp.example"}[name])
	return certificate + key
}

func (d *day) replaceSecret() {
	name := pick(d, filter(credentials, func(name string) bool { return d.documents["Credential "+name] != "" })...)
	d.undoable(nil)
	d.setSecret(name, d.newSecret(name))
}

// setSecret sets the value of a Credential, or erases it if the value is empty.
func (d *day) setSecret(name, value string) {
	d.T.Helper()
	d.ztctl(0, nil, append(d.settingSecret(name, value), "--timeout", patience.String())...)
	d.checkQuiet()
}

// settingSecret records the new value, and returns the command that sets it.
func (d *day) settingSecret(name, value string) []string {
	args := []string{"credential", "unset", name}
	if delete(d.secrets, name); value != "" {
		d.Check(os.WriteFile(d.Path("secret"), []byte(value), 0o600))
		args, d.secrets[name] = []string{"credential", "set", name, "--from-file", "secret"}, value
	}
	d.journal.note("ztctl %s", strings.Join(args, " "))
	return args
}

func (d *day) removePayKey() {
	const service = "Service shop/pay"
	d.do(d.applying(zttest.Documents{"Credential " + payKey: "", service: strings.Replace(d.documents[service], ", credential: pay", "", 1)}))
}

func (d *day) removeStoreCertificate() {
	const gateway = "EdgeGateway " + edgefleet.Gateway
	d.do(d.applying(zttest.Documents{"Credential " + storeCertificate: "", gateway: strings.Replace(d.documents[gateway], storeListener, "", 1)}))
}

// wideningPayKey returns a change that adds a host that no Service uses, so nothing calls it.
func (d *day) wideningPayKey() change {
	const key = "Credential " + payKey
	return d.applying(zttest.Documents{key: strings.Replace(d.documents[key], "hosts: [", "hosts: ["+d.unique("pay")+".corp.example, ", 1)})
}

func (d *day) webHoldsPayKey() bool {
	return hasSecrets(d) && d.documents["Grant shop/pay"] != "" && slices.Contains(d.freeWorkloads(), d.web)
}
