package isolation

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The rule type compares the two worlds, and defines the exceptions to the isolation rule. It decides only from
// documents and from what the test has done, so that it shares no mistake with the product. Every exception must
// also appear in docs/concepts/security.md#namespace-isolation.
type rule struct {
	rivals        []string
	alone, shared *world // the worlds without and with the rival's steps
	seen          coverage
}

// isRival reports whether a namespace or a "namespace/name" reference belongs to the rival.
func (r rule) isRival(ref string) bool { return slices.Contains(r.rivals, namespaceOf(ref)) }

func (r rule) isRivalID(id string) bool {
	rest, ok := strings.CutPrefix(id, "spiffe://"+trustDomain+"/ns/")
	return ok && r.isRival(rest)
}

// allow returns the given condition, and counts the exception if the condition is true.
func (r rule) allow(exception string, applies bool) bool {
	if applies {
		r.seen["exception: "+exception]++
	}
	return applies
}

// compareStep runs a trusted step in both worlds, and reports whether both accepted it. If only one did,
// compareStep undoes the step, so that the worlds remain comparable.
func (r rule) compareStep(s step, report func(property, text string)) (accepted bool) {
	aloneBefore, sharedBefore := r.alone.log.State(), r.shared.log.State()
	alone, shared := s.run(r.alone), s.run(r.shared)
	r.seen["compared: "+s.property]++
	for _, err := range []error{alone.err, shared.err} {
		if status.Code(err) == codes.Internal {
			report(s.property, "the server failed: "+err.Error())
		}
	}
	if (alone.err == nil) != (shared.err == nil) {
		r.alone.restore(aloneBefore)
		r.shared.restore(sharedBefore)
		rejected, w := alone, r.alone
		if shared.err != nil {
			rejected, w = shared, r.shared
		}
		if !r.mayDecideChange(w.view(), rejected) {
			report(s.property, difference("the last step", describe(alone.err), describe(shared.err)))
		}
		return false
	}
	if alone.revision > aloneBefore.Revision() && shared.revision > sharedBefore.Revision() && s.namespace != mesh {
		before, after := r.shared.viewAt(sharedBefore), r.shared.view()
		without, with := r.alone.required(alone.revision), r.shared.required(shared.revision)
		r.seen["compared: "+confirmation] += len(without)
		for _, w := range slices.Concat(without, with) {
			if slices.Contains(without, w) != slices.Contains(with, w) && !r.mayDecideConfirmation(s.namespace, w, before, after) {
				report(confirmation, difference("the proxies that must confirm the last step", fmt.Sprint(without), fmt.Sprint(with)))
			}
		}
	}
	return alone.err == nil
}

// compareFacts compares what "shop" can notice in the two worlds.
func (r rule) compareFacts(report func(property, text string)) {
	waitAlone, waitShared := r.alone.startSync(), r.shared.startSync()
	waitAlone()
	waitShared()
	without, with := r.observe(r.alone), r.observe(r.shared)
	all := maps.Clone(without)
	maps.Copy(all, with)
	for _, s := range slices.SortedFunc(maps.Keys(all), func(a, b subject) int { return cmp.Compare(a.workload+a.key, b.workload+b.key) }) {
		if without[s].text != "" {
			r.seen["compared: "+s.property]++
		}
		if without[s].text != with[s].text && !r.mayChange(s, without[s], with[s]) {
			report(s.property, difference(s.workload+", "+s.key, cmp.Or(without[s].text, "nothing"), cmp.Or(with[s].text, "nothing")))
		}
	}
}

func difference(what, without, with string) string {
	return fmt.Sprintf("%s\n  without the rival: %s\n  with the rival:    %s", what, without, with)
}

func describe(err error) string {
	if err == nil {
		return "accepted"
	}
	text := status.Convert(err).Message()
	for _, p := range problemsOf(err) {
		text += fmt.Sprintf("; %s: %s %s", p.File, p.Code, p.Message)
	}
	return text
}

func problemsOf(err error) []*ztv1.Problem {
	for _, detail := range status.Convert(err).Details() {
		if problems, ok := detail.(*ztv1.Problems); ok {
			return problems.Problems
		}
	}
	return nil
}

// refersToRival reports whether a document names the rival, or selects a set of workloads that includes the
// rival's workloads.
func (r rule) refersToRival(v *view.View, d *spec.Document) bool {
	if slices.ContainsFunc(spec.Mentions(d), func(m spec.Mention) bool {
		return m.What == spec.MentionAll || (m.What == spec.MentionName || m.What == spec.MentionNamespace) && r.isRival(m.Name)
	}) {
		return true
	}
	segments := slices.Clone(d.GetGrant().GetFrom().GetSegments())
	for _, s := range slices.Concat(d.GetAssertion().GetNever(), d.GetAssertion().GetAlways()) {
		segments = append(segments, s.GetFrom().GetSegments()...)
	}
	return slices.ContainsFunc(segments, func(name string) bool {
		segment, ok := v.Document(spec.Key{Kind: spec.KindSegment, Namespace: mesh, Name: name})
		return ok && r.refersToRival(v, segment)
	})
}

// mayDecideChange reports whether the rival may decide whether a change is accepted. Every problem must be in a
// trusted document that refers to the rival. The change must also write that document, unless the document is
// an Assertion or belongs to "mesh".
func (r rule) mayDecideChange(v *view.View, rejected outcome) bool {
	docs := slices.Concat(slices.Collect(v.OfKind(spec.KindAssertion)), slices.Collect(v.OfNamespace(mesh)))
	if rejected.written != nil {
		docs = append(rejected.written(), docs...)
	}
	problems := problemsOf(rejected.err)
	return len(problems) > 0 && !slices.ContainsFunc(problems, func(p *ztv1.Problem) bool {
		i := slices.IndexFunc(docs, func(d *spec.Document) bool { return d.Key().String() == p.File })
		if i < 0 || r.isRival(docs[i].Ref().Namespace) {
			return true
		}
		return !r.allow("a document refers to the rival", r.refersToRival(v, docs[i])) && !r.competesWithRival(docs[i]) &&
			!r.allow("an Assertion tests an external service whose host the rival declares", r.testsContestedService(v, docs[i]))
	})
}

func (r rule) testsContestedService(v *view.View, d *spec.Document) bool {
	return slices.ContainsFunc(d.GetAssertion().GetTests(), func(t *ztv1.Test) bool {
		request, _ := spec.ParseRequest(t.Request, "")
		return request.Service.Namespace != namespaceOf(t.As.Workload) &&
			slices.ContainsFunc(externalHosts(v, request.Service.String()), r.rivalClaims)
	})
}

// mayDecideConfirmation reports whether the rival may decide whether a workload's proxies must confirm a
// namespace's change. The workload must be in that namespace, or that namespace or "mesh" must grant it access.
func (r rule) mayDecideConfirmation(namespace, workload string, views ...*view.View) bool {
	granted := slices.ContainsFunc(views, func(v *view.View) bool {
		return slices.ContainsFunc(slices.Collect(v.OfKind(spec.KindGrant)), func(d *spec.Document) bool {
			from, by := d.GetGrant().GetFrom(), d.Ref().Namespace
			return (by == namespace || by == mesh) && (from.AnyWorkload || from.Segments != nil ||
				slices.Contains(from.Namespaces, namespaceOf(workload)) || slices.Contains(from.Workloads, workload))
		})
	})
	return r.allow("the namespace's own proxy confirms", namespaceOf(workload) == namespace) || r.allow("a granted caller confirms", granted)
}

// mayChange reports whether the rival may change a fact. A missing fact has no text.
func (r rule) mayChange(s subject, without, with fact) bool {
	switch s.property {
	case explicit, intercepted, connection, resolution:
		return r.mayTake(s, without) && r.mayOffer(s, with)
	case publicRequest:
		return r.mayChangeSite(s.workload, s.key, namespaceOf(without.cause))
	case tunnel:
		return r.mayChangeTunnel(s.workload, without, with)
	case reach:
		return r.mayChangeReach(s, without, with)
	case localPort:
		return r.allow("tcpCalls names the rival's service", r.isRival(cmp.Or(without.cause, with.cause)))
	case podCall:
		if addressIn(s.key) == floatingAddress { // the external IP of every Service
			return r.allow("the caller accepted the rival's further address",
				acceptsAddress(r.shared.view(), s.workload, floatingAddress, r.isRival) && !isShop(namespaceOf(without.cause)))
		}
		holder, _ := r.shared.cluster.holder(addressIn(s.key))
		return r.allow("Kubernetes assigned the address to the rival",
			without.text == "" && r.isRival(holder.namespace) && (with.cause == "" || r.isRival(with.cause)))
	case instanceCall:
		holder, _ := r.shared.cluster.holder(addressIn(s.key))
		hasAddress := r.isRival(holder.namespace) || slices.ContainsFunc(r.shared.namespacesAt(addressIn(s.key)), r.isRival)
		return r.allow("the rival's instance has the dialed address and grants access", hasAddress && r.isRival(with.cause) && !with.further && !isShop(namespaceOf(without.cause))) ||
			r.mayChangeFurther(s, without, with)
	case plainCall:
		return r.allow("the rival has an Exception for its own port", r.isRival(cmp.Or(without.cause, with.cause)))
	case plaintext:
		namespaces := r.shared.namespacesSeenBy(s.workload, addressIn(s.key))
		return r.allow("the rival's instance really has the address",
			without.text == "" && slices.ContainsFunc(namespaces, r.isRival) && (!slices.Contains(namespaces, shop) || with.cause != "")) ||
			r.mayChangeFurther(s, without, with)
	}
	return false
}

func addressIn(key string) string { return key[:strings.IndexAny(key, ": ")] }

// namespacesAt returns the namespaces that have an instance with the given source address.
func (w *world) namespacesAt(address string) (namespaces []string) {
	for i := range w.log.State().Instances() {
		if w.sources[i.Id] == address {
			namespaces = append(namespaces, namespaceOf(i.Workload))
		}
	}
	return namespaces
}

// mayTake reports whether the rival may take a host name away from its destination.
func (r rule) mayTake(s subject, had fact) bool {
	v := r.shared.view()
	switch {
	case had.text == "" || r.isRival(had.cause):
		return true
	case namespaceOf(had.cause) == shop:
		return false
	}
	return r.allow("the caller relied on an external service that it had not accepted",
		externalHosts(v, had.cause) != nil && !accepts(v, s.workload, had.cause) && r.rivalClaims(s.key)) ||
		r.allow("an accepted external service takes a third namespace's name",
			slices.ContainsFunc(slices.Collect(v.OfKind(spec.KindService)), func(d *spec.Document) bool {
				service := d.Ref().String()
				return r.isRival(service) && accepts(v, s.workload, service) && slices.Contains(externalHosts(v, service), s.key)
			}))
}

// mayOffer reports whether the rival may cause a host name to have a destination.
func (r rule) mayOffer(s subject, has fact) bool {
	v, host, namespace := r.shared.view(), s.key, namespaceOf(has.cause)
	switch {
	case has.text == "":
		return true
	case !r.isRival(namespace):
		accepted := slices.ContainsFunc(r.rivals, func(rival string) bool { return acceptsHost(v, s.workload, rival, host) })
		return r.allow("the rival gave up a name", claims(r.alone.view(), host, r.isRival, anyName)) ||
			r.allow("the caller's own host is denied instead of matching an accepted wildcard", accepted && has.denied && isShop(namespace))
	case externalHosts(v, has.cause) == nil:
		return r.allow("the rival's workload has the rival's name", r.isRivalName(v, has.cause, host) && !claims(v, host, isShop, anyName))
	case accepts(v, s.workload, has.cause), acceptsHost(v, s.workload, namespace, host):
		return r.allow("the caller accepted the external service", !claims(v, host, isShop, meshNames))
	}
	// A name of "pay" is not in use if "shop" hides it with a host of its own.
	ofPay := strings.HasSuffix(host, ".pay") && claims(v, host, isPay, shortNames) && !claims(v, host, isShop, anyName)
	reserved := ofPay || spec.IsWildcard(host) || claims(v, host, isShop, httpNames) || strings.Contains(host, ".shop.svc")
	return r.allow("an unaccepted external service receives explicit calls", s.property == explicit && !reserved)
}

// isRivalName reports whether a host name is one that the rival may offer for a service in the mesh.
func (r rule) isRivalName(v *view.View, service, host string) bool {
	namespace, name, _ := strings.Cut(service, "/")
	if strings.HasSuffix(host, "."+namespace+".mesh") {
		return true
	}
	for _, s := range v.Mesh().GetDnsSuffixes() {
		if strings.HasSuffix(host, "."+s.Suffix) {
			return s.Namespace == namespace
		}
	}
	return host == name+"."+namespace && namespace != "com" // the only common top-level domain among rivalNamespaces
}

// rivalClaims reports whether the rival declares a host name in either world.
func (r rule) rivalClaims(host string) bool {
	return claims(r.alone.view(), host, r.isRival, anyName) || claims(r.shared.view(), host, r.isRival, anyName)
}

// claims reports whether a host is among the names of any document in the selected namespaces.
func claims(v *view.View, host string, namespace func(string) bool, names func(*spec.Document) []string) bool {
	return slices.ContainsFunc(v.Documents(), func(d *spec.Document) bool {
		return namespace(d.Ref().Namespace) && slices.ContainsFunc(names(d), func(name string) bool { return spec.HostCovers(name, host) })
	})
}

func isShop(namespace string) bool { return namespace == shop }
func isPay(namespace string) bool  { return namespace == pay }

func shortNames(d *spec.Document) []string {
	if d.GetWorkload().GetServes() == nil && d.GetService().GetWorkloads() == nil {
		return nil
	}
	return []string{d.Ref().Name, d.Ref().Name + "." + d.Ref().Namespace}
}

func meshNames(d *spec.Document) []string {
	return slices.Concat(shortNames(d), d.GetWorkload().GetAliases(), d.GetService().GetAliases())
}

func httpNames(d *spec.Document) []string {
	if d.GetService().GetExternal().GetProtocol() == "tcp" {
		return nil // callers use a local port instead of the host
	}
	return anyName(d)
}

func anyName(d *spec.Document) []string {
	return slices.Concat(meshNames(d), d.GetService().GetExternal().GetHosts())
}

// externalHosts returns the hosts or address ranges of a service, or nil if it is not an external service.
func externalHosts(v *view.View, service string) []string {
	namespace, name, _ := strings.Cut(service, "/")
	if d, ok := v.Document(spec.Key{Kind: spec.KindService, Namespace: namespace, Name: name}); ok {
		e := d.GetService().GetExternal()
		return slices.Concat(e.GetHosts(), e.GetAddresses())
	}
	return nil
}

// acceptsHost reports whether a workload has accepted an external service of a namespace that covers a host. The workload
// then trusts that namespace with the host, even if the namespace also declares the host in a more specific service.
func acceptsHost(v *view.View, workload, namespace, host string) bool {
	return slices.ContainsFunc(slices.Collect(v.OfNamespace(namespace)), func(d *spec.Document) bool {
		covers := slices.ContainsFunc(d.GetService().GetExternal().GetHosts(), func(name string) bool { return spec.HostCovers(name, host) })
		return covers && accepts(v, workload, d.Ref().String())
	})
}

// accepts reports whether a workload or the Mesh lists an external service in acceptExternal.
func accepts(v *view.View, workload, service string) bool {
	namespace, name, _ := strings.Cut(workload, "/")
	d, _ := v.Document(spec.Key{Kind: spec.KindWorkload, Namespace: namespace, Name: name})
	accepted := slices.Concat(d.GetWorkload().GetAcceptExternal(), v.Mesh().GetAcceptExternal())
	return slices.Contains(accepted, service) || slices.Contains(accepted, namespaceOf(service)+"/*")
}
