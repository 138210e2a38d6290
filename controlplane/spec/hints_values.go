package spec

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const importConsul = "To convert Consul intentions to a spec, run `ztctl import consul FILE`."

// apiVersionHint returns the hint for a document with an unsupported apiVersion. The kind may be nil. Changing the
// apiVersion helps only if the document is meant for ztmesh.
func apiVersionHint(version string, kindNode *yaml.Node) string {
	kind := cmp.Or(kindNode, &yaml.Node{}).Value
	switch group, _, _ := strings.Cut(version, "/"); {
	case group == "security.istio.io":
		return "To convert Istio policies to a spec, run `ztctl import istio FILE`."
	case group == "networking.k8s.io" && kind == "NetworkPolicy":
		return "To convert NetworkPolicies to a spec, run `ztctl import networkpolicy FILE`."
	case kind == "ServiceIntentions":
		return importConsul
	case group == "apps", group == "batch", version == "v1" && (kind == KindService || kind == "Pod"):
		return "To generate Workloads from the manifests of your pods and Services, run `ztctl onboard -n NAMESPACE -f DIR`."
	case kind == "List":
		return "Write each item of the list as a separate document."
	case group == "networking.istio.io" && (kind == "VirtualService" || kind == "ServiceEntry"):
		return "Replace a VirtualService with a ServiceRoute or an EdgeRoute, and a ServiceEntry with an external Service."
	case kind == "", strings.HasPrefix(group, "ztmesh"):
		return hintOf(codeAPIVersion)
	case specField(kind) != nil: // moving a misspelled document out of the files would make the next apply delete it
		return "If this is a ztmesh document, set \"apiVersion: " + APIVersion + "\". Otherwise, move it out of the spec files."
	}
	return "This is not a ztmesh document, so move it out of the spec files."
}

var notTCPBased = []string{"udp", "sctp", "quic"}

// protocolHint returns the hint for an unsupported protocol of a port or an external service. The most similar name is
// often the wrong protocol, as "http" is for an application that serves HTTPS.
func protocolHint(protocol string, external bool, allowed []string) string {
	protocol = strings.TrimPrefix(strings.ToLower(protocol), "kubernetes.io/")
	switch plain := map[string]string{"https": "http", "wss": "http", "grpcs": "grpc", "tls": "tcp", "ssl": "tcp"}[protocol]; {
	case plain != "" && external:
		return "Use " + quote(plain) + ". The proxy adds TLS, so set \"tls: {passthrough: true}\" if the application already uses TLS."
	case plain != "" && plain != "tcp":
		return "Use \"tcp\" if the application serves TLS itself, and otherwise " + quote(plain) + "."
	case protocol == "h2", protocol == "h2c":
		return useOneOf("http2")
	case (protocol == "ws" || protocol == "websocket") && external:
		return "Use \"http\", and add \"upgrades: [websocket]\" to the Grant's \"to\"."
	case protocol == "ws", protocol == "websocket":
		return "Use \"http\", and add \"upgrades: [websocket]\" to the port and to the Grant's \"to\"."
	case protocol == "grpc-web":
		return useOneOf("http")
	case slices.Contains(notTCPBased, protocol) && external:
		return "Remove the Service, because the mesh carries only protocols that run over TCP."
	case slices.Contains(notTCPBased, protocol):
		return "Remove the port, because the mesh carries only protocols that run over TCP."
	}
	return cmp.Or(didYouMean(protocol, allowed), "Use \"tcp\" for any protocol other than plain HTTP and gRPC.")
}

// portHint returns the hint for a name that none of the ports has.
func portHint(name string, ports []*ztv1.Port) string {
	names := slices.Compact(slices.Sorted(slices.Values(portNames(ports))))
	if len(names) == 0 {
		return "Add the port to the workload's \"serves\" list."
	}
	if i := slices.IndexFunc(ports, func(p *ztv1.Port) bool { return strconv.Itoa(int(p.GetPort())) == name }); i >= 0 {
		return "Use the port's name, " + quote(ports[i].GetName()) + "."
	}
	return cmp.Or(didYouMean(name, names), useOneOf(names[:min(len(names), 16)]...))
}

var (
	serviceHost = regexp.MustCompile(`^([a-z0-9-]{1,63})\.([a-z0-9-]{1,63})\.(?:mesh|svc|svc\.cluster\.local)$`)
	principal   = regexp.MustCompile(`/ns/([a-z0-9-]{1,63})/sa/([a-z0-9-]{1,63})$`)
)

// nameHint returns a hint if the invalid name s at path is a wildcard, or is written as in another product. Otherwise,
// it returns "".
func nameHint(path, s string) string {
	if m := serviceHost.FindStringSubmatch(s); m != nil {
		return "Use " + strconv.Quote(m[2]+"/"+m[1]) + " instead of the host name."
	}
	if m := principal.FindStringSubmatch(s); m != nil {
		return "Use " + strconv.Quote(m[1]+"/"+m[2]) + " if you mean the workload in this mesh."
	}
	switch inServices := strings.Contains(path, ".to.services["); {
	case (s == "*" || s == "*/*") && (strings.Contains(path, ".from.workloads[") || strings.Contains(path, ".from.namespaces[")):
		return "List each name, because wildcards are not supported. To select every workload, replace the field with \"anyWorkload: true\"."
	case strings.HasSuffix(s, "/*") && (strings.Contains(path, ".from.workloads[") || strings.HasPrefix(path, "spec.workloads[")):
		return "To select all workloads of a namespace, list it in \"namespaces\" instead of using \"workloads\"."
	case strings.Contains(s, "*"):
		return "List each name, because wildcards are not supported."
	case inServices && strings.Contains(s, "."):
		return "Name a Workload or a Service as name or namespace/name. For a host outside the mesh, declare a Service that lists it in external.hosts."
	case inServices && strings.Contains(s, ":"):
		return "Write only the service's name, and put the port's name in \"ports\"."
	}
	return ""
}

var (
	bracedSegment = regexp.MustCompile(`\{[\w-]+\}`)
	// prefixSuffix matches the ways in which other products write "all subpaths": "*", "/.*" and "/{**}". It does not
	// match "/admin*", which has no equivalent: "/admin/**" in an except list would leave "/admin-panel" open.
	prefixSuffix = regexp.MustCompile(`(?:^|/)(?:\.?\*+|\{\*\*\})$`)
)

// correctedPathHint returns a hint with the valid form of the invalid path p, or "" if that form is not evident.
func correctedPathHint(p string) string {
	p = bracedSegment.ReplaceAllStringFunc(p, func(s string) string { return strings.ReplaceAll(s, "-", "_") })
	hint := "Use " + strconv.Quote(p) + "."
	if why, _ := pathProblem(p); why != "" {
		p = prefixSuffix.ReplaceAllLiteralString(p, "/**")
		hint = "Use " + strconv.Quote(p) + " to match a path and all of its subpaths."
	}
	if why, _ := pathProblem(p); why != "" || len(p) > 256 || strings.HasSuffix(p, "/*/**") { // "/*.*" is not a prefix
		return ""
	}
	return hint
}
