// Package publish works out the documents with which "ztctl init" publishes an application through a gateway. It extends
// an existing spec, and neither reads nor writes files.
package publish

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/net/openid"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Options holds the flags of ztctl init. A field is empty if its flag is not set.
type Options struct {
	Host, Service, Namespace, Protocol string
	WebSockets                         bool
	Groups                             []string
	GroupClaim                         string

	Gateway                  string
	Wildcard, ACME           bool
	ACMEDirectory, ACMEEmail string

	Issuer, Provider, KeysURI string
	IssuerCA                  string // PEM
	Client, LoginHost         string
	Scopes                    []string

	TrustDomain string // for a new Mesh
	Now         time.Time
	// Discover fetches an issuer's discovery document. The CA is PEM text, and may be empty.
	Discover func(issuer, ca string) (openid.Metadata, error)
}

// Plan lists the changes to a spec.
type Plan struct {
	Host     string
	URL      string
	Gateway  spec.Ref
	Provider string
	// Shared has the new documents that later applications also use, and Own has those of this application.
	Shared, Own []*spec.Document
	Insertions  []Insertion
	Notes       []string
	// RedirectURI is set if the gateway gets a login.
	RedirectURI string
	// Before and After are the user's steps before and after applying the spec.
	Before, After []Step
}

// Step is something that the user must do.
type Step struct {
	Text     string   `json:"text"`
	Commands []string `json:"commands,omitempty"`
}

type planner struct {
	Plan
	o       Options
	docs    []*spec.Document
	ix      *policy.Index
	port    uint32 // the public port in Options.Host; 0 if there is none
	service spec.Ref
}

// New returns the plan for a spec, whose documents have been parsed and indexed. The caller must validate the result.
func New(docs []*spec.Document, ix *policy.Index, o Options) (*Plan, error) {
	p := &planner{o: o, docs: docs, ix: ix}
	p.o.GroupClaim = cmp.Or(o.GroupClaim, "groups")
	if o.Host == "" {
		return nil, cli.WithHint(errors.New("--host is missing"), "name the application's public host, as in --host wiki.corp.example")
	}
	var err error
	if p.Host, p.port, err = parseHost("--host", o.Host); err != nil {
		return nil, err
	}
	if len(o.Groups) == 0 || slices.Contains(o.Groups, "") {
		return nil, cli.WithHint(errors.New("--group is missing or empty"), "name each group that may use the application, as in --group staff")
	}
	if err := p.chooseGateway(); err != nil {
		return nil, err
	}
	port, err := p.addService()
	if err == nil {
		err = p.addGateway()
	}
	if err != nil {
		return nil, err
	}
	p.addAccess(port)
	p.addAssertion(port)
	return &p.Plan, nil
}

// parseHost parses HOST, HOST:PORT or an https URL without a path.
func parseHost(flag, text string) (host string, port uint32, err error) {
	host, number, hasPort := strings.Cut(strings.TrimSuffix(strings.TrimPrefix(strings.ToLower(text), "https://"), "/"), ":")
	n, err := strconv.ParseUint(number, 10, 16)
	_, notAddress := netip.ParseAddr(host)
	if !names.Host(host) || !strings.Contains(host, ".") || strings.HasSuffix(host, spec.HostSuffix) || notAddress == nil || hasPort && (err != nil || n == 0) {
		return "", 0, cli.WithHint(fmt.Errorf("%s %q is not a public DNS name", flag, text), "use a name such as wiki.corp.example, optionally with a port")
	}
	return host, uint32(n), nil
}

// find returns an existing or a new document, or nil.
func (p *planner) find(kind string, ref spec.Ref) *spec.Document {
	for _, d := range slices.Concat(p.docs, p.Shared, p.Own) {
		if d.GetKind() == kind && d.Ref() == ref {
			return d
		}
	}
	return nil
}

// add completes a document and appends it to a list. If the name is taken, it adds a number. It returns the name.
func (p *planner) add(list *[]*spec.Document, kind string, ref spec.Ref, d *ztv1.Document) string {
	base := strings.TrimRight(ref.Name[:min(len(ref.Name), names.MaxLabel-4)], "-")
	if len(ref.Name) > names.MaxLabel {
		ref.Name = base
	}
	for n := 2; p.find(kind, ref) != nil; n++ {
		ref.Name = fmt.Sprint(base, "-", n)
	}
	d.ApiVersion, d.Kind, d.Metadata = spec.APIVersion, kind, &ztv1.Metadata{Namespace: ref.Namespace, Name: ref.Name}
	*list = append(*list, &spec.Document{Document: d})
	return ref.Name
}

// addService finds or declares the application, and returns the name of its port.
func (p *planner) addService() (string, error) {
	label, _, _ := strings.Cut(p.Host, ".")
	name, port, _ := strings.Cut(p.o.Service, ":")
	name = cmp.Or(name, label)
	var err error
	if p.service, err = spec.ParseRef(name, cmp.Or(p.o.Namespace, p.namespaceOf(name))); err != nil || p.service.Namespace == spec.MeshNamespace {
		return "", cli.WithHint(fmt.Errorf("--service %q is not a valid name for an application", cmp.Or(p.o.Service, name)),
			"write NAMESPACE/NAME:PORT with a namespace other than mesh, as in --service wiki/wiki:8080")
	}
	if members := p.ix.Resolve(p.service); members != nil {
		return p.usePort(members, port)
	}
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil || number == 0 {
		return "", cli.WithHint(fmt.Errorf("the spec has no Workload %s, and a new one needs a port number", p.service),
			"name the application's Workload, or declare it, as in --service %s:8080", p.service)
	}
	protocol := cmp.Or(p.o.Protocol, "http")
	if !slices.Contains([]string{"http", "http2", "grpc"}, protocol) {
		return "", fmt.Errorf("--protocol %q is not http, http2 or grpc", protocol)
	}
	p.add(&p.Own, spec.KindWorkload, p.service, &ztv1.Document{Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{
		Serves: []*ztv1.Port{{Name: protocol, Port: uint32(number), Protocol: protocol, Upgrades: p.upgrades()}},
	}}})
	p.After = append(p.After, Step{"Create a join token, and start an agent next to the application (" + manual.URL("docs/getting-started/vms.md") + "):", []string{joinToken(p.service)}})
	return protocol, nil
}

func joinToken(ref spec.Ref) string {
	return shell.Join("ztctl", "token", "create", "--workload", ref.String(), "--out", ref.Name+".token")
}

func (p *planner) upgrades() []string {
	if p.o.WebSockets {
		return []string{"websocket"}
	}
	return nil
}

// namespaceOf returns the namespace of the only service with a name. Otherwise, it returns the name itself.
func (p *planner) namespaceOf(name string) string {
	var found []string
	for _, d := range p.docs {
		if d.Ref().Name == name && (d.GetWorkload() != nil || d.GetService() != nil) && !slices.Contains(found, d.Ref().Namespace) {
			found = append(found, d.Ref().Namespace)
		}
	}
	if len(found) == 1 {
		return found[0]
	}
	return name
}

// usePort returns the name of the HTTP port that a name or a number selects in each workload of an existing service.
func (p *planner) usePort(members []spec.Ref, wanted string) (string, error) {
	for _, member := range members {
		d := cmp.Or(p.find(spec.KindWorkload, member), &spec.Document{}) // an external service has no Workload
		var offered []string
		var selected []int
		for i, port := range d.GetWorkload().GetServes() {
			if port.GetProtocol() == "tcp" {
				continue
			}
			offered = append(offered, fmt.Sprintf("%s (%d)", port.GetName(), port.GetPort()))
			if wanted == "" || wanted == port.GetName() || wanted == fmt.Sprint(port.GetPort()) {
				selected = append(selected, i)
			}
		}
		switch {
		case offered == nil:
			return "", cli.WithHint(fmt.Errorf("%s has no HTTP or gRPC port", member), "add the application's port to the \"serves\" field of its Workload; a TCP port needs no route")
		case len(selected) != 1:
			return "", cli.WithHint(fmt.Errorf("--service must select one of the HTTP ports of %s: %s", member, strings.Join(offered, ", ")),
				"add the port's name or number, as in --service %s:PORT", p.service)
		}
		port := d.GetWorkload().GetServes()[selected[0]]
		if err := mustMatch("--protocol", p.o.Protocol, port.GetProtocol(), d); err != nil {
			return "", err
		}
		if wanted = port.GetName(); p.o.WebSockets && len(port.GetUpgrades()) == 0 {
			p.appendTo(d, "websocket", "spec", "serves", selected[0], "upgrades")
		}
	}
	return wanted, nil
}

// mustMatch returns an error if a flag is set and contradicts an existing document.
func mustMatch(flag, value, existing string, d *spec.Document) error {
	if value == "" || value == existing {
		return nil
	}
	return cli.WithHint(fmt.Errorf("%s is %q, but %s has %q", flag, value, locate(d), existing), "omit the flag, or edit the document; init changes no existing value")
}

func locate(d *spec.Document) string {
	file, line, _ := d.At("")
	return fmt.Sprintf("%s (%s:%d)", d.Key(), file, line)
}

// addAccess adds the route and the Grants.
func (p *planner) addAccess(port string) {
	gateways := []string{p.Gateway.String()}
	p.add(&p.Own, spec.KindEdgeRoute, p.service, &ztv1.Document{Spec: &ztv1.Document_EdgeRoute{EdgeRoute: &ztv1.EdgeRoute{
		Gateways: gateways, Hosts: []string{p.Host}, Rules: []*ztv1.RouteRule{{To: []*ztv1.RouteBackend{{Service: p.service.Name, Port: port}}}},
	}}})
	users := &ztv1.Users{Provider: p.Provider, Claims: map[string]*ztv1.Strings{p.o.GroupClaim: {Values: slices.Compact(slices.Sorted(slices.Values(p.o.Groups)))}}}
	grant := func(suffix string, upgrades []string) {
		p.add(&p.Own, spec.KindGrant, spec.Ref{Namespace: p.service.Namespace, Name: p.service.Name + suffix}, &ztv1.Document{Spec: &ztv1.Document_Grant{Grant: &ztv1.Grant{
			From: &ztv1.Caller{Gateways: gateways, Users: users},
			To:   &ztv1.Target{Services: []string{p.service.Name}, Ports: []string{port}, Upgrades: upgrades}, // without the port, it would also open tunnels
		}}})
	}
	if grant("-users", nil); p.o.WebSockets {
		grant("-websockets", p.upgrades())
	}
}
