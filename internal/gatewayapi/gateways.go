package gatewayapi

import (
	"cmp"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// features lists the supported features in sorted order. The conformance suite runs the tests of all of them.
var features = []gwv1.FeatureName{
	"GRPCRoute", "GRPCRouteNamedRouteRule", "Gateway", "GatewayAddressEmpty", "GatewayHTTPListenerIsolation", "GatewayInfrastructure",
	"HTTPRoute", "HTTPRoute303RedirectStatusCode", "HTTPRoute307RedirectStatusCode", "HTTPRoute308RedirectStatusCode",
	"HTTPRouteBackendProtocolH2C", "HTTPRouteBackendProtocolWebSocket", "HTTPRouteBackendTimeout", "HTTPRouteDestinationPortMatching",
	"HTTPRouteMethodMatching", "HTTPRouteNamedRouteRule", "HTTPRoutePathRedirect", "HTTPRoutePathRewrite", "HTTPRoutePortRedirect",
	"HTTPRouteQueryParamMatching", "HTTPRouteRequestTimeout", "HTTPRouteResponseHeaderModification", "HTTPRouteRetry",
	"HTTPRouteSchemeRedirect", "ReferenceGrant",
}

// NamespacesAnnotation on the chart's GatewayClass lists the namespaces in which the gateway controller has permissions,
// separated by commas. It applies to every class of that controller.
const NamespacesAnnotation = "ztmesh.dev/namespaces"

// isListed reports whether a namespace can have Gateways and their certificates.
func (t *translator) isListed(namespace string) bool {
	return t.listed == nil || slices.Contains(t.listed, namespace)
}

func (t *translator) translateClasses() {
	for _, c := range t.Classes {
		if c.Spec.ControllerName != ControllerName {
			continue
		}
		if list := c.Annotations[NamespacesAnnotation]; c.Name == defaultClass && list != "" {
			t.listed = strings.Split(list, ",")
		}
		t.answersChallenges = t.answersChallenges || c.Name == defaultClass && c.Annotations[SolversAnnotation] == "true"
		var f *fault
		if c.Spec.ParametersRef != nil {
			f = faultf(gwv1.GatewayClassReasonInvalidParameters, "spec.parametersRef is not supported; use the Helm values below gatewayAPI")
		}
		status := gwv1.GatewayClassStatus{Conditions: []metav1.Condition{condition(Accepted, f)}}
		for _, name := range features {
			status.SupportedFeatures = append(status.SupportedFeatures, gwv1.SupportedFeature{Name: name})
		}
		t.out.Classes[c.Name] = status
	}
}

// gatewayBuilder builds the documents for one Gateway.
type gatewayBuilder struct {
	*translator
	key         spec.Key
	previous    spec.Listeners // of the stored EdgeGateway
	edge        *ztv1.EdgeGateway
	credentials []*spec.Document
	rules       attachmentRules
}

// EdgeGatewayKey returns the EdgeGateway that a Gateway or an EdgeGateway stands for.
func EdgeGatewayKey(gateway spec.Key) spec.Key {
	return spec.Key{Kind: spec.KindEdgeGateway, Namespace: gateway.Namespace, Name: label(gateway.Name)}
}

func (t *translator) translateGateway(g *gwv1.Gateway) {
	if _, ours := t.out.Classes[string(g.Spec.GatewayClassName)]; !ours {
		t.assume(keyOf(KindGateway, g), "the GatewayClass %s is assumed to belong to another controller", g.Spec.GatewayClassName)
		return
	}
	key := keyOf(KindGateway, g)
	d := t.newDocument(EdgeGatewayKey(key), key)
	b := &gatewayBuilder{translator: t, key: key, rules: newAttachmentRules(g), edge: &ztv1.EdgeGateway{
		Attest: &ztv1.Attest{NoJoinTokens: true, Kubernetes: &ztv1.KubernetesEvidence{Cluster: t.cluster, ServiceAccount: ResourceName(g.Name)}},
	}}
	if stored := t.documents[d.Key()]; stored != nil && stored.IsDerived() {
		b.previous = spec.NewListeners(d.Ref(), stored.GetEdgeGateway().GetListeners())
	}
	status := &gwv1.GatewayStatus{Listeners: make([]gwv1.ListenerStatus, len(g.Spec.Listeners))}
	for _, active := range []bool{true, false} { // a new listener must not displace one that is serving
		for i, l := range g.Spec.Listeners {
			if b.isActive(newListener(l)) == active {
				status.Listeners[i] = b.addListener(l)
			}
		}
	}
	d.Spec = &ztv1.Document_EdgeGateway{EdgeGateway: b.edge}
	b.rules.annotate(d)

	u, f := unitOf(d), t.checkGateway(g)
	if f == nil {
		if why := t.propose(u, append(b.credentials, d)); why != "" {
			f = faultf(gwv1.GatewayReasonInvalid, "%s", why)
		}
	}
	status.Conditions, t.out.Gateways[key] = verdict(nil, false), status
	if f != nil {
		t.retain(u, nil)
		last := t.gateway(key)
		if status.Conditions = verdict(f, last != nil); last != nil {
			b.narrow(last, g.Spec.Listeners)
		}
		for i, l := range status.Listeners {
			if own := newListener(g.Spec.Listeners[i]); last == nil || !b.isActive(own) || len(last.Sections[sectionKey(own)].Kinds) == 0 {
				l.Conditions[len(l.Conditions)-1] = condition(Programmed, faultf(gwv1.ListenerReasonInvalid, "this version of the Gateway is rejected; see its conditions"))
			}
		}
	} else if valid := len(b.edge.Listeners); valid < len(g.Spec.Listeners) {
		status.Conditions = verdict(faultf(gwv1.GatewayReasonListenersNotValid, "%d of %d listeners are valid; see status.listeners", valid, len(g.Spec.Listeners)), false)
		if valid > 0 {
			status.Conditions[0].Status = metav1.ConditionTrue
		}
	}
}

// checkGateway returns the reason why a Gateway cannot be accepted, whatever its listeners are.
func (t *translator) checkGateway(g *gwv1.Gateway) *fault {
	switch {
	case g.Namespace == metav1.NamespaceSystem || g.Namespace == t.ServerNamespace:
		return faultf(gwv1.GatewayReasonInvalid, "the pods of namespace %s get no proxy; move the Gateway to another namespace, such as edge", g.Namespace)
	case !t.isListed(g.Namespace):
		return faultf(gwv1.GatewayReasonInvalid, "the gateway controller has no permissions in namespace %s, so the Gateway gets no new pods and no certificates; "+
			"add the namespace to the Helm value gatewayAPI.namespaces, or move the Gateway to a namespace in that list (%s)", g.Namespace, strings.Join(t.listed, ", "))
	case !t.Owns(g.Namespace):
		return notOwned(g.Namespace)
	case t.out.Classes[string(g.Spec.GatewayClassName)].Conditions[0].Status != metav1.ConditionTrue:
		return faultf(gwv1.GatewayReasonInvalid, "the GatewayClass %s is not accepted; see its status", g.Spec.GatewayClassName)
	case g.Spec.Infrastructure != nil && g.Spec.Infrastructure.ParametersRef != nil:
		return faultf(gwv1.GatewayReasonInvalidParameters, "spec.infrastructure.parametersRef is not supported; use the Helm values below gatewayAPI")
	case g.Spec.TLS != nil && (g.Spec.TLS.Frontend != nil || g.Spec.TLS.Backend != nil):
		return faultf(gwv1.GatewayReasonInvalid, "spec.tls is not supported, because gateways do not verify client certificates and always use mutual TLS with backends; remove the field")
	case slices.ContainsFunc(g.Spec.Addresses, func(a gwv1.GatewaySpecAddress) bool { return a.Value != "" || text(a.Type, "IPAddress") != "IPAddress" }):
		return faultf(gwv1.GatewayReasonUnsupportedAddress, "spec.addresses is not supported; request the address with your load balancer's annotation in spec.infrastructure.annotations")
	}
	return nil
}

func newListener(l gwv1.Listener) *ztv1.GatewayListener {
	return &ztv1.GatewayListener{Host: hostEntry(text(l.Hostname, "")), Port: uint32(l.Port), Scheme: spec.Scheme(l.Protocol == gwv1.HTTPProtocolType)}
}

// isActive reports whether the stored EdgeGateway has a listener with the same scheme, host and port.
func (b *gatewayBuilder) isActive(l *ztv1.GatewayListener) bool {
	stored := b.previous.WithScheme(spec.IsPlainListener(l)).For(l.Host)
	return stored.GetHost() == l.Host && stored.GetPort() == l.Port
}

// addListener adds a listener if it is valid. One without a usable certificate is added too, so that its hosts do not
// pass to a wider listener, which may admit other namespaces.
func (b *gatewayBuilder) addListener(l gwv1.Listener) gwv1.ListenerStatus {
	status, out := gwv1.ListenerStatus{Name: l.Name, SupportedKinds: []gwv1.RouteGroupKind{}}, newListener(l)
	allowed := cmp.Or(l.AllowedRoutes, &gwv1.AllowedRoutes{})
	namespaces, badSelector := b.allowedNamespaces(cmp.Or(allowed.Namespaces, &gwv1.RouteNamespaces{}))
	kinds, badKind := allowedKinds(allowed.Kinds)
	invalid := cmp.Or(b.checkListener(l, out), badSelector)
	var noCertificate, idle *fault
	if invalid == nil {
		if !spec.IsPlainListener(out) {
			out.Certificate, noCertificate = b.addCertificate(out.Host, l.TLS)
			b.edge.HttpPort = new(uint32(0))
		}
		out.Namespaces, b.edge.Listeners = namespaces, append(b.edge.Listeners, out)
		b.rules.Sections[sectionKey(out)] = section{Name: string(l.Name), Kinds: kinds}
		for _, kind := range kinds {
			status.SupportedKinds = append(status.SupportedKinds, gwv1.RouteGroupKind{Group: new(gwv1.Group(gwv1.GroupName)), Kind: gwv1.Kind(kind)})
		}
	}
	if f := cmp.Or(invalid, noCertificate); f != nil {
		idle = faultf(gwv1.ListenerReasonInvalid, "%s", f.message)
	}
	status.Conditions = []metav1.Condition{condition(Accepted, invalid), condition(resolvedRefs, cmp.Or(noCertificate, badKind)), condition(Programmed, idle)}
	return status
}

func (b *gatewayBuilder) checkListener(l gwv1.Listener, out *ztv1.GatewayListener) *fault {
	switch {
	case l.Protocol != gwv1.HTTPProtocolType && l.Protocol != gwv1.HTTPSProtocolType:
		return faultf(gwv1.ListenerReasonUnsupportedProtocol, "the protocol %q is not supported; use HTTP or HTTPS", l.Protocol)
	case l.TLS != nil && text(l.TLS.Mode, "Terminate") != "Terminate":
		return faultf(gwv1.ListenerReasonUnsupportedProtocol, "TLS passthrough is not supported; use the mode Terminate")
	case out.Port == 0 || out.Port == spec.EgressPort || slices.Contains(spec.SidecarPorts, out.Port):
		return faultf(gwv1.ListenerReasonPortUnavailable, "port %d is reserved; use another port", out.Port)
	}
	for _, other := range b.edge.Listeners {
		name := b.rules.Sections[sectionKey(other)].Name
		if other.Port == out.Port && other.Scheme != out.Scheme {
			return faultf(gwv1.ListenerReasonProtocolConflict, "listener %s uses port %d with another protocol; use another port", name, out.Port)
		}
		if sectionKey(other) == sectionKey(out) {
			return faultf(gwv1.ListenerReasonHostnameConflict, "listener %s has the same hostname and protocol, and a gateway serves those on only one port; "+
				"use another hostname, or a second Gateway", name)
		}
	}
	return nil
}

func allowedKinds(list []gwv1.RouteGroupKind) (kinds []string, f *fault) {
	supported := []string{KindHTTPRoute, KindGRPCRoute}
	if len(list) == 0 {
		return supported, nil
	}
	for _, k := range list {
		if text(k.Group, gwv1.GroupName) == gwv1.GroupName && slices.Contains(supported, string(k.Kind)) {
			kinds = append(kinds, string(k.Kind))
		} else {
			f = faultf(gwv1.ListenerReasonInvalidRouteKinds, "the route kind %q is not supported; use HTTPRoute or GRPCRoute", k.Kind)
		}
	}
	return kinds, f
}

func (b *gatewayBuilder) allowedNamespaces(allowed *gwv1.RouteNamespaces) (out []string, _ *fault) {
	switch text(allowed.From, "Same") {
	case "All":
		return []string{everyNamespace}, nil
	case "Same":
		return []string{b.key.Namespace}, nil
	}
	selector, err := metav1.LabelSelectorAsSelector(allowed.Selector)
	if err != nil {
		return nil, faultf(gwv1.ListenerReasonInvalid, "allowedRoutes.namespaces.selector: %v; correct the selector", err)
	}
	for name, set := range b.Namespaces {
		if selector.Matches(labels.Set(set)) {
			out = append(out, name)
		} else if b.isUnknown(spec.Key{Kind: kindNamespace, Name: name}) && name != b.key.Namespace && b.previous.Admit(name) {
			b.assume(b.key, "the labels of namespace %s are assumed to match the selector %q", name, selector)
			out = append(out, name)
		}
	}
	slices.Sort(out)
	return out, nil
}

// addCertificate returns the name of the Credential for a listener. The name does not depend on the Secret, so that the
// listener keeps its certificate while the servers read another one.
func (b *gatewayBuilder) addCertificate(host string, tls *gwv1.ListenerTLSConfig) (string, *fault) {
	d := b.newDocument(spec.Key{Kind: spec.KindCredential, Namespace: b.key.Namespace, Name: hashedLabel(b.key.Name, b.key, host)}, b.key)
	d.Spec = &ztv1.Document_Credential{Credential: &ztv1.Credential{Hosts: []string{hostpattern.Any}, Certificate: &ztv1.CertificateCredential{}}}
	b.credentials = append(b.credentials, d)
	secret, f := b.secretOf(tls)
	if f != nil {
		return d.Ref().Name, f
	}
	d.GetCredential().Source = &ztv1.CredentialSource{Kubernetes: &ztv1.KubernetesSecret{Cluster: b.cluster, Namespace: secret.Namespace, Secret: secret.Name}}
	if !b.HasValue(d.Ref()) {
		f = faultf(gwv1.ListenerReasonInvalidCertificateRef, "the servers have not read a valid certificate from %s, which must have the type kubernetes.io/tls; "+
			"if this persists, run \"ztctl status\" for the cause", secret)
	} else if len(tls.CertificateRefs) > 1 {
		f = faultf(gwv1.ListenerReasonInvalidCertificateRef, "a listener uses only its first certificate; add a listener with a hostname for each further certificate")
	}
	return d.Ref().Name, f
}

// secretOf returns the Secret that a listener may use, or the zero key and the reason why there is none.
func (b *gatewayBuilder) secretOf(tls *gwv1.ListenerTLSConfig) (spec.Key, *fault) {
	if tls == nil || len(tls.CertificateRefs) == 0 {
		return spec.Key{}, faultf(gwv1.ListenerReasonInvalidCertificateRef, "the listener has no certificate; name a Secret in tls.certificateRefs")
	}
	ref := tls.CertificateRefs[0]
	secret := spec.Key{Kind: text(ref.Kind, kindSecret), Namespace: text(ref.Namespace, b.key.Namespace), Name: string(ref.Name)}
	switch {
	case !isCoreGroup(text(ref.Group, "")) || secret.Kind != kindSecret:
		return spec.Key{}, faultf(gwv1.ListenerReasonInvalidCertificateRef, "tls.certificateRefs must name a Secret; remove the reference's group and kind")
	case !b.isListed(secret.Namespace):
		return spec.Key{}, faultf(gwv1.ListenerReasonRefNotPermitted, "the gateway controller has no permission to read %s; "+
			"add its namespace to the Helm value gatewayAPI.namespaces, or move the Secret to a namespace in that list (%s)", secret, strings.Join(b.listed, ", "))
	case !b.permits(b.key, secret):
		return spec.Key{}, notPermitted(b.key, secret)
	}
	return secret, nil
}

// isCoreGroup also accepts the spelling in Linkerd's routes, which Flagger users copy.
func isCoreGroup(group string) bool { return group == "" || group == "core" }
