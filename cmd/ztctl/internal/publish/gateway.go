package publish

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"golang.org/x/net/publicsuffix"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const letsEncrypt = "https://acme-v02.api.letsencrypt.org/directory"

// chooseGateway selects the gateway that the flag names, the one that accepts HTTPS for the host, or the only one with listeners.
func (p *planner) chooseGateway() (err error) {
	found := slices.DeleteFunc(p.ix.GatewaysFor(p.Host), func(ref spec.Ref) bool {
		g, _ := p.ix.Gateway(ref)
		_, listens := g.Listener(p.Host)
		return !listens
	})
	if len(found) == 0 {
		for _, d := range p.docs {
			if len(d.GetEdgeGateway().GetListeners()) > 0 {
				found = append(found, d.Ref())
			}
		}
	}
	switch {
	case p.o.Gateway != "":
		if p.Gateway, err = spec.ParseRef(p.o.Gateway, "edge"); err != nil {
			return cli.WithHint(fmt.Errorf("--gateway: %w", err), "write NAMESPACE/NAME, as in --gateway edge/public")
		}
	case len(found) > 1:
		return cli.WithHint(fmt.Errorf("the spec has several gateways that could serve %s", p.Host), "select one, as in --gateway %s", found[0])
	default:
		p.Gateway = append(found, spec.Ref{Namespace: "edge", Name: "public"})[0]
	}
	if d := p.routeListing(p.Host); d != nil {
		return cli.WithHint(fmt.Errorf("%s already publishes %s", locate(d), p.Host),
			"to change the application's access, edit its Grants; to send some paths to another service of its namespace, add an EdgeRoute with those paths; "+
				"otherwise, choose another host")
	}
	return nil
}

// routeListing returns an EdgeRoute of the chosen gateway that lists the exact host, or nil.
func (p *planner) routeListing(host string) *spec.Document {
	for _, d := range p.docs {
		if r := d.GetEdgeRoute(); slices.Contains(r.GetHosts(), host) && slices.ContainsFunc(r.GetGateways(), func(name string) bool {
			ref, _ := spec.ParseRef(name, d.Ref().Namespace)
			return ref == p.Gateway
		}) {
			return d
		}
	}
	return nil
}

// addGateway declares the gateway, or adds the listeners and the login that an existing one lacks.
func (p *planner) addGateway() error {
	existing := p.find(spec.KindEdgeGateway, p.Gateway)
	old := cmp.Or(existing, &spec.Document{}).GetEdgeGateway()
	loginHost, err := p.chooseLoginHost(existing)
	if err != nil {
		return err
	}
	added := &ztv1.EdgeGateway{}
	if old.GetLogin() == nil {
		added.Login, err = p.newLogin(loginHost)
	} else {
		err = p.useLogin(existing)
	}
	if err != nil {
		return err
	}
	p.addListeners(old, added, loginHost)
	all := spec.NewListeners(p.Gateway, slices.Concat(old.GetListeners(), added.Listeners))
	own := all.For(p.Host)
	if p.port != 0 && p.port != publicPort(own) {
		return mustMatch("the port in --host", fmt.Sprint(p.port), fmt.Sprint(publicPort(own)), existing)
	}
	if err := p.addCertificates(existing, added, own); err != nil {
		return err
	}
	if i := slices.Index(old.GetListeners(), own); i >= 0 && !all.AdmitAt(p.Host, p.service.Namespace) {
		p.appendTo(existing, p.service.Namespace, "spec", "listeners", i, "namespaces")
	}
	if existing != nil {
		p.extendGateway(existing, added)
	} else {
		if p.port != 0 && p.port != spec.DefaultListenerPort && added.Acme == nil {
			added.HttpPort = new(uint32(0)) // a redirect from port 80 would need privileges, and nobody would use it
		}
		p.add(&p.Shared, spec.KindEdgeGateway, p.Gateway, &ztv1.Document{Spec: &ztv1.Document_EdgeGateway{EdgeGateway: added}})
		p.After = append(p.After, Step{"Create a join token for each of the gateway's machines, and start an agent there (" + manual.URL("docs/operations/gateways.md") + "):", []string{joinToken(p.Gateway)}})
	}
	hosts := p.Host
	if p.URL = origin(p.Host, own); added.Login != nil {
		hosts += " and " + loginHost
		at := origin(loginHost, all.For(loginHost))
		p.RedirectURI = at + logintoken.CallbackPath
		p.Before = append(p.Before, Step{Text: fmt.Sprintf("At the provider, register the confidential client %q, and make its ID tokens carry the claim %q:\n"+
			"redirect URI:            %s\nback-channel logout URI: %s", p.o.Client, p.o.GroupClaim, p.RedirectURI, at+logintoken.BackChannelPath)})
	}
	p.After = append(p.After, Step{Text: fmt.Sprintf("Point %s at the gateway in your DNS, and open %s in a browser.", hosts, p.URL)})
	return nil
}

func (p *planner) extendGateway(d *spec.Document, added *ztv1.EdgeGateway) {
	for _, l := range added.Listeners {
		p.appendTo(d, l, "spec", "listeners")
	}
	if added.Acme != nil {
		p.Insertions = append(p.Insertions, Insertion{d, []any{"spec", "acme"}, added.Acme, false})
	}
	if added.Login != nil {
		p.Insertions = append(p.Insertions, Insertion{d, []any{"spec", "login"}, added.Login, false})
	}
}

func publicPort(l *ztv1.GatewayListener) uint32 {
	return cmp.Or(l.GetPublicPort(), spec.ListenerPort(l))
}

func origin(host string, l *ztv1.GatewayListener) string {
	if port := publicPort(l); port != spec.DefaultListenerPort {
		host += fmt.Sprint(":", port)
	}
	return "https://" + host
}

// chooseLoginHost returns the login host of an existing gateway, or else that of the flag, or else a sibling of the host.
func (p *planner) chooseLoginHost(gateway *spec.Document) (host string, err error) {
	if p.o.LoginHost != "" {
		var port uint32
		if host, port, err = parseHost("--login-host", p.o.LoginHost); err != nil {
			return "", err
		} else if port != 0 && port != p.port {
			return "", cli.WithHint(errors.New("--login-host and --host have different ports"), "give the port only in --host")
		}
	}
	if gateway != nil && gateway.GetEdgeGateway().GetLogin() != nil {
		existing := gateway.GetEdgeGateway().GetLogin().GetHost()
		host, err = existing, mustMatch("--login-host", host, existing, gateway)
	} else if host = cmp.Or(host, "login."+domainOf(p.Host)); p.routeListing(host) != nil {
		err = cli.WithHint(fmt.Errorf("the login host %s already serves an application, which could obtain its visitors' logins", host), "choose an unused name with --login-host")
	}
	if err == nil && host == p.Host {
		err = cli.WithHint(fmt.Errorf("%s is the login host, where an application could obtain its visitors' logins", host), "choose another --host or --login-host")
	}
	return host, err
}

// domainOf returns the parent of a host, unless that is a public suffix such as com or co.uk, whose other names belong
// to other people.
func domainOf(host string) string {
	_, parent, _ := strings.Cut(host, ".")
	if suffix, _ := publicsuffix.PublicSuffix(parent); suffix != parent || parent == "localhost" {
		return parent
	}
	return host
}

// addListeners adds the listeners that the host and the login host lack. They are reached like the existing listeners.
func (p *planner) addListeners(old, added *ztv1.EdgeGateway, loginHost string) {
	model := &ztv1.GatewayListener{}
	if i := slices.IndexFunc(old.GetListeners(), func(l *ztv1.GatewayListener) bool {
		return !spec.IsPlainListener(l) && (p.port == 0 || p.port == publicPort(l))
	}); i >= 0 {
		model = old.GetListeners()[i]
	} else if p.port != spec.DefaultListenerPort {
		model.Port = p.port
	}
	for _, host := range []string{p.Host, loginHost} {
		if spec.NewListeners(p.Gateway, slices.Concat(old.GetListeners(), added.Listeners)).For(host) != nil {
			continue
		}
		l := proto.CloneOf(model)
		l.Host, l.Namespaces, l.Certificate, l.Acme = host, nil, "", false
		if p.o.Wildcard && domainOf(host) != host {
			l.Host = "*." + domainOf(host)
		}
		if host == p.Host && p.service.Namespace != p.Gateway.Namespace {
			l.Namespaces = []string{p.service.Namespace}
		}
		added.Listeners = append(added.Listeners, l)
	}
}

// addCertificates gives each new listener ACME, an existing certificate that covers its host, or a new Credential.
func (p *planner) addCertificates(gateway *spec.Document, added *ztv1.EdgeGateway, own *ztv1.GatewayListener) error {
	wantsACME := p.o.ACME || p.o.ACMEDirectory != "" || p.o.ACMEEmail != ""
	old := cmp.Or(gateway, &spec.Document{}).GetEdgeGateway().GetAcme()
	if wantsACME && !own.GetAcme() && own.GetCertificate() != "" {
		p.Notes = append(p.Notes, fmt.Sprintf("%s does not use ACME, because the existing listener %s has the certificate %s", p.Host, own.GetHost(), own.GetCertificate()))
	}
	if old != nil {
		if err := cmp.Or(mustMatch("--acme-directory", p.o.ACMEDirectory, old.GetDirectory(), gateway), mustMatch("--acme-email", p.o.ACMEEmail, old.GetEmail(), gateway)); err != nil {
			return err
		}
	} else if wantsACME && added.Listeners != nil {
		added.Acme = &ztv1.ACME{Directory: cmp.Or(p.o.ACMEDirectory, letsEncrypt), Email: p.o.ACMEEmail}
		p.Notes = append(p.Notes, "applying the spec accepts the terms of service of "+added.Acme.Directory+", which must reach the gateway on port 80")
	}
	var uncovered []*ztv1.GatewayListener
	var hosts []string
	for _, l := range added.Listeners {
		i := slices.IndexFunc(p.docs, func(d *spec.Document) bool {
			return d.Ref().Namespace == p.Gateway.Namespace && !d.IsDerived() && d.GetCredential().GetCertificate() != nil &&
				spec.CertificateCovers(d.GetCredential().GetHosts(), l.Host)
		})
		switch {
		case wantsACME || old != nil && i < 0:
			l.Acme = true
		case i >= 0:
			l.Certificate = p.docs[i].Ref().Name
		default:
			uncovered, hosts = append(uncovered, l), append(hosts, l.Host)
		}
	}
	if hosts == nil {
		return nil
	}
	label, _, _ := strings.Cut(strings.Replace(hosts[0], "*", "wild", 1), ".")
	ref := spec.Ref{Namespace: p.Gateway.Namespace, Name: label}
	ref.Name = p.add(&p.Shared, spec.KindCredential, ref, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: &ztv1.Credential{
		Hosts: hosts, Certificate: &ztv1.CertificateCredential{},
	}}})
	for _, l := range uncovered {
		l.Certificate = ref.Name
	}
	p.After = append(p.After, Step{"Set a certificate that covers " + strings.Join(hosts, " and ") + ":", []string{
		shell.Join("ztctl", "credential", "set", ref.String(), "--cert", "fullchain.pem", "--key", "privkey.pem"),
	}})
	return nil
}
