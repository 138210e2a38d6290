package isolation

import (
	"crypto"
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const awsAccount = "111122223333"

// sharedAddresses lists the addresses that the machines of all namespaces use or claim.
var sharedAddresses = []string{"10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"}

type instance struct {
	namespace string
	number    int
}

func (i instance) id() string { return fmt.Sprintf("%032x", i.number) }

// A placement is the address from which a machine really connects, and what the machine says about itself.
type placement struct {
	source, site, address, dial, further, zone string
	intercepts                                 bool
}

func (p placement) String() string {
	return fmt.Sprintf("from %s (site %q, address %q, dial address %q, further address %q, zone %q, intercepts %t)", p.source, p.site, p.address, p.dial, p.further, p.zone, p.intercepts)
}

func (g *generator) placement() placement {
	p := placement{source: g.pick(sharedAddresses...), further: g.furtherAddress(), zone: g.pick("", "north", "south"), intercepts: g.chance(50)}
	if g.rival && g.chance(60) {
		p.source = fmt.Sprint("10.0.9.", g.next())
	}
	claimed := g.pick(sharedAddresses...)
	if o, ok := pickFrom(g, g.objects, func(o object) bool { return o.address != "" }); ok && g.rival && g.chance(20) {
		claimed = o.address
	}
	switch g.IntN(4) {
	case 0:
		p.address = p.source
	case 1:
		p.address, p.dial = claimed, p.source // behind a NAT
	case 2:
		p.address = claimed // behind a load balancer
	default:
		p.address, p.dial = p.source, claimed
	}
	p.site = g.siteAt(p.source)
	g.claim(claimAddress, p.address)
	return p
}

// newInstance returns a new instance. The rival sometimes uses the ID of an earlier instance instead.
func (g *generator) newInstance() instance {
	i := instance{g.namespace, g.next()}
	if other, ok := pickFrom(g, g.instances, func(i instance) bool { return i.namespace == shop }); ok && g.rival && g.chance(5) {
		i.number = other.number
	}
	g.instances = append(g.instances, i)
	return i
}

func (g *generator) enroll(action string) {
	workload, editor, namespace := g.workloadOf(g.target()), g.editor(), g.namespace
	method := "token"
	if m, ok := pickFrom(g, g.methods[workload], func(m string) bool { return m != "token" }); ok && g.chance(80) {
		method = m
	}
	if namespaceOf(workload) != namespace {
		method = g.pick("token", "x509 $ROGUE", "aws $ROGUE")
	}
	// The rival can give any name to a machine, except in data that the corporate issuer vouches for.
	machine := g.pick("m1", "m1", "m1", "m2")
	if strings.HasSuffix(method, "$CA") && namespace != shop {
		machine = namespace
	}
	if method != "token" {
		g.claim(claimMachine, strings.Fields(method)[0]+" "+machine+" "+strings.TrimPrefix(workload, namespace))
	}
	i, p := g.newInstance(), g.placement()
	g.add(action, enrollment, fmt.Sprintf("enroll machine %s as instance %d of %s with %s %s", machine, i.number, workload, method, p), func(w *world) outcome {
		req := &ztv1.EnrolRequest{Workload: workload, Instance: i.id(), Address: p.address, DialAddress: p.dial, Zone: p.zone, Intercepts: p.intercepts}
		if method != "token" {
			req.Evidence = w.attest(req, method, namespace, machine)
			return w.enroll(p, req)
		}
		token, err := w.admin.CreateToken(w.as(editor), &ztv1.CreateTokenRequest{Workload: workload})
		if err != nil {
			return outcome{err: err}
		}
		req.Token = token.Token
		return w.enroll(p, req)
	})
}

func (w *world) enroll(p placement, req *ztv1.EnrolRequest) outcome {
	req.NodeCsr, req.SvidCsr = []byte(req.Instance), []byte(req.Instance)
	_, err := w.node.Enrol(w.through(p, ""), req)
	if err == nil {
		w.sources[req.Instance], w.sites[req.Instance] = p.source, p.site
		if p.further != "" { // the instance may be refused, as any Place request may
			_, _ = w.node.Place(w.through(p, req.Instance), &ztv1.PlaceRequest{Zone: p.zone, FurtherAddresses: p.report()})
		}
	}
	return outcome{err: err}
}

// attest returns the attestation data of a machine that belongs to a namespace.
func (l *lab) attest(req *ztv1.EnrolRequest, method, namespace, machine string) *ztv1.Evidence {
	issuer := l.corporate
	if strings.HasSuffix(method, "$ROGUE") {
		issuer = l.rogue
	}
	_, user, _ := strings.Cut(req.Workload, "/")
	switch strings.Fields(method)[0] {
	case "jwt":
		return &ztv1.Evidence{User: user, Proof: &ztv1.Evidence_Token{Token: issuer.Token(map[string]any{"sub": namespace, "host": machine})}}
	case "aws":
		return &ztv1.Evidence{User: user, Proof: &ztv1.Evidence_Aws{Aws: issuer.Document(awsAccount, machine, time.Now())}}
	}
	root, err := x509.ParseCertificate(l.corporate.CA())
	l.check(err)
	certificate, now := issuer.Certificate(nil, machine+".corp.example"), time.Now()
	signature, err := identity.KeyClaim{
		Purpose: "enrol", Cluster: identity.PinOf(root).String(), Workload: req.Workload, Instance: req.Instance, User: user,
		NodeKey: hash(req.Instance), SignedAt: now,
	}.Sign(certificate.PrivateKey.(crypto.Signer))
	l.check(err)
	proof := &ztv1.KeyProof{Chain: certificate.Certificate, SignedAt: timestamppb.New(now), Signature: signature}
	return &ztv1.Evidence{User: user, Proof: &ztv1.Evidence_X509{X509: proof}}
}

func (g *generator) move(action string) {
	i, ok := pickFrom(g, g.instances, func(i instance) bool { return i.namespace == g.namespace })
	if !ok {
		return
	}
	p := g.placement()
	g.add(action, enrollment, fmt.Sprintf("instance %d connects %s", i.number, p), func(w *world) outcome {
		before, _ := w.log.State().Instance(i.id())
		if namespaceOf(before.GetWorkload()) != i.namespace {
			return outcome{err: fmt.Errorf("the machine has no certificate for instance %d", i.number)}
		}
		_, err := w.node.Place(w.through(p, i.id()), &ztv1.PlaceRequest{Address: p.address, DialAddress: p.dial, Zone: p.zone, Intercepts: proto.Bool(p.intercepts), FurtherAddresses: p.report()})
		if after, _ := w.log.State().Instance(i.id()); after.Address != before.Address || after.DialAddress != before.DialAddress {
			w.sources[i.id()], w.sites[i.id()] = p.source, p.site
		}
		return outcome{err: err}
	})
}

func (g *generator) deregister(action string) {
	i, ok := pickFrom(g, g.instances, func(i instance) bool { return i.namespace == g.namespace || g.rival })
	if !ok {
		return
	}
	editor := g.editor()
	g.add(action, enrollment, fmt.Sprint("deregister instance ", i.number), func(w *world) outcome {
		_, err := w.admin.DeregisterInstance(w.as(editor), &ztv1.DeregisterInstanceRequest{Instance: i.id()})
		return outcome{err: err}
	})
}
