package findings

import (
	"fmt"
	"slices"
)

// Severity indicates how urgent a finding is.
type Severity string

// The severity levels, from least to most urgent.
const (
	Low    Severity = "low"
	Medium Severity = "medium"
	High   Severity = "high"
)

var severities = []Severity{Low, Medium, High}

// ParseSeverity returns the severity that has the given name.
func ParseSeverity(name string) (Severity, error) {
	if !slices.Contains(severities, Severity(name)) {
		return "", fmt.Errorf("%q is not low, medium or high", name)
	}
	return Severity(name), nil
}

// AtLeast reports whether s is at least as urgent as o.
func (s Severity) AtLeast(o Severity) bool {
	return slices.Index(severities, s) >= slices.Index(severities, o)
}

// Area is one of the four categories of audit rules.
type Area string

// The areas that an audit covers.
const (
	Services    Area = "services"
	APIs        Area = "apis"
	Credentials Area = "credentials"
	Workflows   Area = "workflows"
)

// source identifies the data that an audit rule needs in addition to the spec.
type source int

const (
	sourceSpec source = iota
	sourceTraffic
	sourceHosts
	sourceTokens
	sourceAdmins
	sourceLog
	sourceHistory
	sourceCA
	sourceCredentials
	sourceCertificates
	sourceSessions
)

// Rule describes one kind of finding. A rule's ID never changes.
type Rule struct {
	ID         string
	Area       Area
	Severity   Severity
	Title      string
	Risk       string // why findings of this kind matter
	References []string
	needs      source
}

// The NIST clauses that the rules cite. docs/reference/audit-rules.md summarizes each clause.
const (
	tenet1      = "NIST SP 800-207 tenet 1"
	tenet2      = "NIST SP 800-207 tenet 2"
	tenet3      = "NIST SP 800-207 tenet 3"
	tenet6      = "NIST SP 800-207 tenet 6"
	tenet7      = "NIST SP 800-207 tenet 7"
	idSegRec1   = "NIST SP 800-207A ID-SEG-REC-1"
	idSegRec2   = "NIST SP 800-207A ID-SEG-REC-2"
	idSegRec3   = "NIST SP 800-207A ID-SEG-REC-3"
	idSegRec4   = "NIST SP 800-207A ID-SEG-REC-4"
	idSegRec5   = "NIST SP 800-207A ID-SEG-REC-5"
	apeSR3      = "NIST SP 800-204B APE-SR-3"
	euazSR3     = "NIST SP 800-204B EUAZ-SR-3"
	monCNAReq2  = "NIST SP 800-207A MON-CNA-REQ-2"
	monDataUse2 = "NIST SP 800-207A MON-DATA-USE-2"
)

var (
	plaintext = &Rule{
		"plaintext", Services, High, "A port accepts calls without TLS",
		"Callers are trusted based on their IP address. They have no identity, and grants do not apply to them.",
		[]string{tenet2, idSegRec1, idSegRec2, apeSR3},
		sourceSpec,
	}
	noSidecar = &Rule{
		"no-sidecar", Services, High, "Meshed callers reach pods that have no sidecar",
		"These calls use no TLS, the pods prove no identity, and the methods, paths, and users in grants do not apply.",
		[]string{tenet2, idSegRec1, idSegRec2, apeSR3},
		sourceHosts,
	}
	directConnection = &Rule{
		"direct-connection", Services, Medium, "An open connection bypasses the proxy",
		"The mesh does not encrypt the connection, and can neither verify its caller's identity nor see its requests.",
		[]string{tenet2, idSegRec1, idSegRec2, apeSR3},
		sourceHosts,
	}
	plaintextEgress = &Rule{
		"plaintext-egress", Services, High, "An external service is called without TLS",
		"Anyone on the network path can read or modify the calls and impersonate the service.",
		[]string{tenet2, idSegRec1},
		sourceSpec,
	}
	plaintextJWKS = &Rule{
		"plaintext-jwks", Services, High, "An identity provider's keys are fetched without TLS",
		"Anyone on the network path can replace the keys and then sign tokens for any user.",
		[]string{tenet2},
		sourceSpec,
	}
	plaintextTracing = &Rule{
		"plaintext-tracing", Services, Medium, "Spans are sent to the collector without TLS",
		"Anyone on the network path can read the identities, hosts, and paths of sampled requests in every namespace.",
		[]string{tenet2},
		sourceSpec,
	}
	anyCaller = &Rule{
		"any-caller", Services, High, "A grant allows calls from any workload",
		"Every workload in the mesh has this access, including workloads that are compromised or added later.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	wildcardTarget = &Rule{
		"wildcard-target", Services, High, "A grant allows calls to every service in the mesh or in a namespace",
		"The grant's callers can also reach services that are added later, without approval from the owners of those services.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	wildcardCaller = &Rule{
		"wildcard-caller", Services, Medium, "A grant allows calls from entire namespaces or segments",
		"Workloads that are added to those namespaces or segments later get this access without a review.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	temporaryAccess = &Rule{
		"temporary-access", Services, Medium, "A temporary grant or Exception has not been replaced yet",
		"The document allows more than the applications need, and their calls fail when it expires.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	wholeService = &Rule{
		"whole-service", Services, Medium, "A grant allows access to an entire service, but recorded traffic uses only part of the service",
		"Callers can use every path, including administrative paths and paths that are added later.",
		[]string{tenet3, tenet7, idSegRec3, monDataUse2},
		sourceTraffic,
	}
	l4Grant = &Rule{
		"l4-grant", Services, Medium, "A grant for an HTTP port does not restrict methods or paths",
		"Any caller that is allowed to connect can send any request.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	httpAsTCP = &Rule{
		"http-as-tcp", Services, Medium, "A port that appears to serve HTTP is declared as TCP",
		"The proxy does not parse requests on a TCP port, so grants cannot restrict methods, paths, or users.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	unacceptedExternal = &Rule{
		"unaccepted-external", Services, Medium, "A grant opens an external service to callers in another namespace that have not accepted it",
		"The service's namespace decides which hosts outside the mesh these callers can reach through their proxies, without a review by the callers' owners.",
		[]string{tenet3, idSegRec3},
		sourceSpec,
	}
	unverifiedEncryption = &Rule{
		"unverified-encryption", Services, Medium, "The proxy cannot verify that connections to an external service are encrypted",
		"If a client falls back to plaintext or accepts any certificate, anyone on the network path can read or modify its calls.",
		[]string{tenet2, idSegRec1},
		sourceSpec,
	}
	openWithoutWorkload = &Rule{
		"open-without-workload", Services, Low, "Pods can avoid their Workload's egress restrictions by running without it",
		"A pod that starts after the Workload is removed, or that uses another service account, can call every destination outside the mesh.",
		[]string{tenet3},
		sourceSpec,
	}
	openEgress = &Rule{
		"open-egress", Services, Medium, "An egress gateway forwards calls to any server",
		"Whoever can edit a namespace that may use the gateway can reach every server in the gateway's network, and can use its source address.",
		[]string{tenet3},
		sourceSpec,
	}

	proxyBypass = &Rule{
		"proxy-bypass", APIs, High, "Callers can bypass an application's proxy",
		"Anyone who can reach the host can call the application without TLS, an identity, or a grant.",
		[]string{tenet2, tenet6, idSegRec3, apeSR3},
		sourceHosts,
	}
	unservedPort = &Rule{
		"unserved-port", APIs, Medium, "A host listens on a port that no workload declares",
		"No proxy protects the port, so only the network and the listening program control who can connect.",
		[]string{tenet1, tenet2},
		sourceHosts,
	}
	localCaller = &Rule{
		"local-caller", APIs, Low, "An application sees every caller as local",
		"If the application trusts loopback connections, as PostgreSQL often does, every caller that has a grant gets that trust.",
		[]string{tenet2},
		sourceHosts,
	}
	noUser = &Rule{
		"no-user", APIs, Medium, "A grant does not require a user, although the requests appear to be made on behalf of users",
		"The service cannot verify which user made the request, so it has to trust the caller.",
		[]string{idSegRec4, idSegRec5, apeSR3, euazSR3},
		sourceSpec,
	}

	anonymousGrant = &Rule{
		"anonymous-grant", APIs, High, "A grant allows requests through a gateway without a user",
		"Anyone who can reach the gateway has this access, and no record shows who used it.",
		[]string{tenet3, tenet6, idSegRec4},
		sourceSpec,
	}
	anyUser = &Rule{
		"any-user", APIs, Medium, "A grant for a gateway trusts every user of an identity provider",
		"Everyone who has or gets an account at the provider is trusted, which may include guests and customers.",
		[]string{tenet3, idSegRec5},
		sourceSpec,
	}
	unlimitedRoute = &Rule{
		"unlimited-route", APIs, Medium, "A route forwards anonymous requests without a rate limit",
		"A single client can overload the service or guess its secrets at full speed.",
		[]string{},
		sourceSpec,
	}
	addressCookie = &Rule{
		"address-cookie", APIs, Low, "A route's affinity cookie reveals an instance's address",
		"Clients outside the mesh learn internal addresses, and can direct their requests to a chosen instance.",
		[]string{tenet2},
		sourceSpec,
	}
	plainRoute = &Rule{
		"plain-route", APIs, Medium, "A route forwards plain HTTP requests",
		"Anyone on the network between a client and the gateway can read and change the requests and the responses, including API keys.",
		[]string{tenet2},
		sourceSpec,
	}
	corsCredentials = &Rule{
		"cors-credentials", APIs, Medium, "A route lets other origins use its users' logins",
		"Whoever controls a page of those origins can read and change data as any user who visits that page.",
		[]string{tenet3},
		sourceSpec,
	}
	gatewayEnforced = &Rule{
		"gateway-enforced", APIs, Medium, "Only a gateway enforces the access to an external service",
		"The service has no proxy, so a compromised gateway, or anyone else who can reach the server, bypasses the grant.",
		[]string{tenet2, tenet3},
		sourceSpec,
	}
	missingCertificate = &Rule{
		"missing-certificate", APIs, Medium, "A gateway has no valid certificate for a host",
		"Clients cannot verify the host, so they fail or learn to ignore the warning.",
		[]string{tenet2},
		sourceCertificates,
	}
	forgeableClient = &Rule{
		"forgeable-client-address", APIs, High, "A grant relies on a client address that anyone can choose",
		"A client that bypasses the load balancer can claim an address in the grant's sourceCIDRs, and then has the grant's access.",
		[]string{tenet2},
		sourceSpec,
	}
	trustedHops = &Rule{
		"trusted-hops", APIs, Low, "A gateway takes the client's address from any peer",
		"A client that bypasses the load balancer can forge its address, which evades rate limits and misleads logs and applications.",
		[]string{tenet2},
		sourceSpec,
	}
	routeWithoutGrant = &Rule{
		"route-without-grant", APIs, Low, "A route leads to a service that no grant opens to the gateway",
		"The route does not work, and a grant that is added later publishes the service at once.",
		[]string{tenet3},
		sourceSpec,
	}
	grantWithoutRoute = &Rule{
		"grant-without-route", APIs, Low, "A grant opens an HTTP service to a gateway that has no route to it",
		"The grant is not needed, and a route that is added later publishes the service at once.",
		[]string{tenet3},
		sourceSpec,
	}

	adminFile = &Rule{
		"admin-file", Credentials, High, "A credential file gives permanent write access to the mesh",
		"Anyone who copies the file gets the admin's permissions. The identity provider is " +
			"never consulted, so the file still works after its owner leaves.",
		[]string{tenet3, tenet6},
		sourceAdmins,
	}
	expiringRoot = &Rule{
		"expiring-root", Credentials, High, "A root certificate expires soon",
		"When a root expires, every certificate below it expires too, and the affected workloads can neither call nor be called.",
		[]string{tenet6},
		sourceCA,
	}
	longJoinToken = &Rule{
		"long-join-token", Credentials, Medium, "An unused join token has a long lifetime",
		"Anyone who finds the join token can use it to join the mesh as the intended workload or server.",
		[]string{tenet6},
		sourceTokens,
	}
	longCertificate = &Rule{
		"long-certificate", Credentials, Medium, "Workload certificates or keys stay valid for too long",
		"An attacker can use a stolen key for as long as the mesh accepts the key.",
		[]string{tenet6, idSegRec2},
		sourceSpec,
	}
	longJWT = &Rule{
		"long-jwt", Credentials, Medium, "JWT-SVIDs have a long lifetime",
		"Anyone who obtains a JWT-SVID can use it until it expires.",
		[]string{tenet6, idSegRec2},
		sourceSpec,
	}
	longLogin = &Rule{
		"long-login", Credentials, Medium, "Admin logins have a long lifetime",
		"If the identity provider revokes a user's permission, the user keeps that permission in the mesh until the login expires.",
		[]string{tenet3, tenet6},
		sourceSpec,
	}
	uncheckedLogin = &Rule{
		"unchecked-login", Credentials, Medium, "Logins at a gateway cannot be checked with the provider",
		"A user who is disabled or removed from a group keeps access until the login expires.",
		[]string{tenet3, tenet6},
		sourceSessions,
	}
	oldCredential = &Rule{
		"old-credential", Credentials, Medium, "A Credential's value has not been rotated for a long time",
		"Anyone who obtained the value at any time since it was set can still use it.",
		[]string{tenet6},
		sourceCredentials,
	}
	unrestrictedSecret = &Rule{
		"unrestricted-secret", Credentials, Medium, "A secret's source lets editors choose how the value is sent",
		"An editor can move the value to a header that the API repeats in its responses, or request wider rights with it.",
		[]string{tenet3, tenet6},
		sourceSpec,
	}
	sharedProxyCredential = &Rule{
		"shared-proxy-credential", Credentials, Medium, "Every namespace can obtain the forward proxy's Credential",
		"An editor who declares an external service receives the value, and can then use the forward proxy without the mesh.",
		[]string{tenet3, tenet6},
		sourceSpec,
	}
	unusedCredential = &Rule{
		"unused-credential", Credentials, Low, "No workload can use a Credential",
		"The secret stays valid at its issuer, although nobody needs it or would notice its misuse.",
		[]string{tenet3, tenet6},
		sourceSpec,
	}
	viewerFile = &Rule{
		"viewer-file", Credentials, Low, "A credential file gives permanent read access to the mesh",
		"Anyone who copies the file can read all policy and the audit log.",
		[]string{tenet3, tenet6},
		sourceAdmins,
	}
	endlessGrant = &Rule{
		"endless-grant", Credentials, Low, "A grant never expires, or expires more than two years from now",
		"The grant stays active after it is no longer needed, unless someone remembers to remove it.",
		[]string{tenet3, tenet6},
		sourceSpec,
	}

	breakGlass = &Rule{
		"break-glass", Workflows, High, "An emergency credential was used",
		"The credential bypasses the identity provider, so there is no record of which person used it.",
		[]string{tenet6, monCNAReq2},
		sourceLog,
	}
	manualApply = &Rule{
		"manual-apply", Workflows, Medium, "The spec was changed outside the pipeline",
		"The change was not reviewed, and the repository may no longer match the enforced policy.",
		[]string{tenet3, monCNAReq2},
		sourceLog,
	}
	oldShadow = &Rule{
		"old-shadow", Workflows, Low, "A shadow grant or proposal has been pending for a long time",
		"Shadow grants and proposals are not enforced, but readers can mistake them for active policy.",
		[]string{tenet7, monDataUse2},
		sourceHistory,
	}
	// This rule cites no NIST clause, because the clauses listed in this file do not require policy tests.
	untestedGrant = &Rule{
		"untested-grant", Workflows, Low, "A grant is not covered by any test",
		"If a change breaks the grant or makes it unnecessary, no test fails.",
		[]string{},
		sourceSpec,
	}
)

// Rules returns all rules, grouped by area and ordered by decreasing severity within each area. The caller
// must not modify them.
func Rules() []*Rule {
	return []*Rule{
		plaintext, noSidecar, directConnection, plaintextEgress, plaintextJWKS, anyCaller, wildcardTarget, wildcardCaller, wholeService, l4Grant, httpAsTCP, unacceptedExternal,
		plaintextTracing, unverifiedEncryption, temporaryAccess, openWithoutWorkload, openEgress,
		proxyBypass, anonymousGrant, forgeableClient, unservedPort, noUser, anyUser, unlimitedRoute, plainRoute, corsCredentials, gatewayEnforced, missingCertificate,
		localCaller, trustedHops, addressCookie, routeWithoutGrant, grantWithoutRoute,
		adminFile, expiringRoot, longJoinToken, longCertificate, longJWT, longLogin, uncheckedLogin, oldCredential, unrestrictedSecret, sharedProxyCredential,
		unusedCredential, viewerFile, endlessGrant,
		breakGlass, manualApply, oldShadow, untestedGrant,
	}
}
