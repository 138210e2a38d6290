//go:build system

package gameday

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/canaries"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// checkBundle plants a canary in every kind of secret, and searches the support bundles of an admin and of an editor.
func (c *clinic) checkBundle() {
	finder := canaries.NewFinder(c.plantCanaries())
	c.awaitHealth(callPayments)
	all := c.bundle("all.tar.gz")
	for name, content := range all {
		for _, found := range finder.Find(name, []byte(content), false) {
			c.T.Error(found)
		}
	}
	// The texts show that the bundle has the resources next to which the secrets are stored.
	for part, text := range map[string]string{
		"versions.json": `"agents"`, "status.json": "bank/ledger", "check.json": `"ok": true`, "shop/web/": "credential/shop/pay",
		"shop/orders/": "x-api-key", "proxies/shop/orders/": "aws_request_signing", "edge/public/": "x-auth-token", "bank/ledger/": "envoy_version",
	} {
		if !slices.ContainsFunc(slices.Collect(maps.Keys(all)), func(name string) bool { return strings.Contains(name, part) && strings.Contains(all[name], text) }) {
			c.T.Errorf("the bundle has no file %q that contains %q; its files are %v", part, text, slices.Sorted(maps.Keys(all)))
		}
	}

	c.Ztctl("admin", "add", "bob", "--role", "editor", "--namespaces", "bank", "--out", "bob.yaml")
	repair := site(serveHTTP(respond(500)))(c)
	defer repair()
	c.awaitDiagnosis(failure{call: callOrders, code: "application-errors", inStatus: true})
	own := c.bundle("own.tar.gz", "--config", "bob.yaml")
	for name, content := range own {
		for _, foreign := range []string{"shop/", "edge/public", c.orders.Address + `"`} {
			if strings.Contains(name+content, foreign) {
				c.T.Errorf("the file %s in the bundle of bank's editor contains %q", name, foreign)
			}
		}
	}
	if len(own) != 4 {
		c.T.Errorf("the editor's bundle has the files %v, want one proxy", slices.Sorted(maps.Keys(own)))
	}
	if text, err := c.TryZtctl("check", "shop", "--config", "bob.yaml"); err == nil || !strings.Contains(err.Error(), "only your own namespaces") {
		c.T.Errorf("the editor's check of another namespace printed %q and %v, want a denial", text, err)
	}
	if text := c.Ztctl("status", "--config", "bob.yaml"); strings.Contains(text, "status 500") || !strings.Contains(text, "calls to shop/orders") {
		c.T.Errorf("the editor's status must show the failure without its details, but is:\n%s", text)
	}
}

func (c *clinic) plantCanaries() (all []canaries.Canary) {
	add := func(name, secret string) string {
		all = append(all, canaries.Canary{Name: name, Secret: []byte(secret)})
		return secret
	}
	fresh := func(name string) string { return add(name, identity.NewID()) }
	addKey := func(name string, pair *identity.KeyPair) {
		secret, _ := canaries.Scalar(c.T, pair.Key)
		add(name, string(secret))
	}
	c.Change(zttest.Documents{
		"Credential shop/aws":  "{hosts: [localhost], aws: {service: s3, region: eu-west-1}}",
		"Service shop/files":   "{external: {hosts: [localhost], port: 443, credential: aws}}",
		"Grant shop/files":     grant("workloads: [orders]", "services: [files]", ""),
		"Exception shop/files": edgefleet.Loopback("files"),
		"Grant shop/keyed":     "{from: {workloads: [web]}, to: {" + toOrders + ", paths: [/keyed]}, when: {headers: {x-api-key: [k" + fresh("key in a Grant") + "]}}}",
		"EdgeRoute shop/orders": replace("rules: [{", "rules: [{requestHeaders: {set: {x-auth-token: t"+fresh("token in a route")+"}}, ")(
			c.Documents["EdgeRoute shop/orders"]),
	})
	c.SetCredential(payKey, fresh("API key"))
	c.SetCredential("shop/aws", credmesh.AWSKey(add("AWS key ID", "AKIA"+strings.ToUpper(identity.NewID()[:16])), fresh("AWS secret")))
	c.SetCredential("edge/client", fresh("login client's secret"))
	certificate, key := c.CA.IssuePEM("*.corp.example")
	c.Check(errors.Join(os.WriteFile(c.Path("site.crt"), []byte(certificate), 0o600), os.WriteFile(c.Path("site.key"), []byte(key), 0o600)))
	c.Ztctl("credential", "set", mainCertificate, "--cert", "site.crt", "--key", "site.key")
	add("gateway's key", strings.Split(key, "\n")[2])
	add("user's token", c.token[strings.LastIndexByte(c.token, '.')+1:])
	token, err := c.Token(c.Context(), "shop/web")
	c.Check(err)
	add("join token", strings.Split(token, ".")[2])
	admin, err := fleet.LoadCredential(c.Path("ztd-1.admin.yaml"))
	c.Check(err)
	addKey("admin's key", admin.Pair)
	for _, i := range []*edgefleet.Instance{c.web, c.orders, c.Gateways[0]} {
		for _, file := range []string{"node.pem", "svid.pem"} {
			pair, err := identity.LoadKeyPair(c.Path(i.Name, file))
			c.Check(err)
			addKey("key in "+i.Name+"/"+file, pair)
		}
	}
	return all
}

// bundle writes a support bundle, and returns the contents of its files by name.
func (c *clinic) bundle(name string, args ...string) map[string]string {
	c.Ztctl(append([]string{"check", "--bundle", name}, args...)...)
	file, err := os.Open(c.Path(name))
	c.Check(err)
	defer file.Close()
	uncompressed, err := gzip.NewReader(file)
	c.Check(err)
	files, archive := map[string]string{}, tar.NewReader(uncompressed)
	for {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return files
		}
		c.Check(err)
		content, err := io.ReadAll(archive)
		c.Check(err)
		files[h.Name] = string(content)
	}
}
