package spec

import (
	"cmp"
	"strings"

	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
)

// codeInfo describes a problem code. Codes are part of the API: a code never changes its meaning, and a
// removed code is never reused.
type codeInfo struct {
	Code  string // for example, "ZT1102"
	Title string // describes the problem
	Hint  string // describes the fix; used unless a problem has a more specific hint
}

// codeGroup is a set of related codes. Each group is one section of docs/reference/problems.md.
type codeGroup struct {
	Title      string
	ReportedBy string // the commands that report these codes, as Markdown; empty means every command that reads a spec
	Manual     string // the URL of the page that states the rules
	Codes      []codeInfo
}

// Problems with files and YAML syntax. Parse reports them before it interprets a document (parse_text.go,
// parse.go, parse_decode.go).
const (
	codeTooLarge         = "ZT1001"
	codeDocumentTooLarge = "ZT1002"
	codeTooManyDocuments = "ZT1003"
	codeTooDeep          = "ZT1004"
	codeTooManyValues    = "ZT1005"
	codeInvalidUTF8      = "ZT1006"
	codeUTF16            = "ZT1007"
	codeBOM              = "ZT1008"
	codeControl          = "ZT1009"
	codeNotYAML          = "ZT1010"
	codeAlias            = "ZT1011"
	codeTag              = "ZT1012"
	codeTooManyProblems  = "ZT1013"
)

// Problems with the structure of a document. Parse derives them from the fields and limits in spec.proto
// (parse_decode.go, parse_schema.go).
const (
	codeNotDocument  = "ZT1101"
	codeUnknownField = "ZT1102"
	codeDuplicateKey = "ZT1103"
	codeWrongType    = "ZT1104"
	codeMissing      = "ZT1105"
	codeNull         = "ZT1106"
	codeEmptyList    = "ZT1107"
	codeRange        = "ZT1108"
	codeDuration     = "ZT1109"
	codeUnsupported  = "ZT1110"
	codeUnknownKind  = "ZT1111"
	codeAPIVersion   = "ZT1112"
	codeBadValue     = "ZT1113"
	codeBadName      = "ZT1114"
	codeTooLong      = "ZT1115"
	codeTimestamp    = "ZT1116"
)

// Problems with metadata and Mesh documents, reported by Parse and Check (check_document.go, kind_mesh.go).
const (
	codeDuplicateDocument = "ZT1201"
	codeSecondMesh        = "ZT1202"
	codeMeshNamespace     = "ZT1203"
	codeNotInMesh         = "ZT1204"
	codeTrustDomain       = "ZT1205"
	codeReservedLabel     = "ZT1206"
	codeForeignDomain     = "ZT1207"
	codeCA                = "ZT1208"
	codeVirtualRange      = "ZT1209"
	codeSuffixTwice       = "ZT1210"
	codeJWTIssuer         = "ZT1211"
	codeLoginNamespaces   = "ZT1212"
	codeQuotaTwice        = "ZT1213"
	codeNetwork           = "ZT1214"
)

// Problems with Workload documents, reported by Parse and Check (kind_workload.go).
const (
	codePortNameTwice    = "ZT1301"
	codePortNumberTwice  = "ZT1302"
	codeTarget           = "ZT1303"
	codeReservedPort     = "ZT1304"
	codeLocalPortTwice   = "ZT1305"
	codeTargetLoop       = "ZT1306"
	codeCallNotTCP       = "ZT1307"
	codeCallPortRequired = "ZT1308"
	codePortOption       = "ZT1309"
	codeHealthPath       = "ZT1310"
	codeAuthorizer       = "ZT1311"
	codeOpenProvider     = "ZT1312"
	codeSameMachines     = "ZT1313"
	codeNoAttestation    = "ZT1314"
	codePortHost         = "ZT1315"
	codeAffinity         = "ZT1316"
	codeDNSServer        = "ZT1317"
	codeUDPDestination   = "ZT1318"
	codeHostAddress      = "ZT1319"
)

// Problems with Grant documents, reported by Parse and Check (kind_grant.go, kind_grant_requests.go,
// kind_segment.go).
const (
	codeCaller            = "ZT1401"
	codeOtherCallee       = "ZT1402"
	codePortsRequired     = "ZT1403"
	codeHTTPOnTCP         = "ZT1404"
	codeMixed             = "ZT1405"
	codeMethod            = "ZT1406"
	codeMethodDenied      = "ZT1407"
	codeMethodKind        = "ZT1408"
	codePathsOnGRPC       = "ZT1409"
	codePath              = "ZT1410"
	codeUsersAlone        = "ZT1411"
	codeTargetOne         = "ZT1412"
	codeWide              = "ZT1413"
	codeWidePorts         = "ZT1414"
	codeClaim             = "ZT1415"
	codeClaimValue        = "ZT1416"
	codeHeader            = "ZT1417"
	codeHeaderValue       = "ZT1418"
	codeForwardedHeader   = "ZT1419"
	codeCIDR              = "ZT1420"
	codeZone              = "ZT1421"
	codeClock             = "ZT1422"
	codeCEL               = "ZT1423"
	codeUpgrade           = "ZT1424"
	codeUpgradeMethod     = "ZT1425"
	codeConditionOnTCP    = "ZT1426"
	codeServerFirst       = "ZT1427"
	codeExternalCondition = "ZT1428"
	codeSPIFFEID          = "ZT1429"
	codeAliasID           = "ZT1430"
	codeNotAdmitted       = "ZT1431"
	codeUserOnTCP         = "ZT1432"
	codeExceptEverything  = "ZT1433"
	codeExceptNothing     = "ZT1434"
	codeUserPath          = "ZT1435"
	codeUserPathNoUser    = "ZT1436"
	codeUserPathKind      = "ZT1437"
	codeGatewayUsers      = "ZT1438"
	codeGatewayGrant      = "ZT1439"
	codeOnRequest         = "ZT1440"
	codeApproval          = "ZT1441"
	codeLearn             = "ZT1442"
	codeOAuth2ProxyHeader = "ZT1443"
)

// Problems with references. Parse reports malformed references, and Check reports references to names that do
// not exist.
const (
	codeReference     = "ZT1501"
	codeNoWorkload    = "ZT1502"
	codeNoNamespace   = "ZT1503"
	codeNoService     = "ZT1504"
	codeNoPort        = "ZT1505"
	codeNoGrant       = "ZT1506"
	codeNoProvider    = "ZT1507"
	codeNoSegment     = "ZT1508"
	codeNoTrustDomain = "ZT1509"
)

// Problems with Assertion documents, reported by Parse and Check (kind_assertion.go).
const (
	codeRequest         = "ZT1601"
	codeByWithDeny      = "ZT1602"
	codeRequestProtocol = "ZT1603"
	codeRequestPort     = "ZT1604"
	codeSubject         = "ZT1605"
	codeSource          = "ZT1606"
	codeTestOfTCP       = "ZT1607"
	codeStatement       = "ZT1608"
	codeTooManyTests    = "ZT1609"
)

// Problems with Service documents, reported by Parse and Check (kind_service.go).
const (
	codeServiceOne        = "ZT1701"
	codeForeignMember     = "ZT1702"
	codeServiceName       = "ZT1703"
	codeMemberPorts       = "ZT1704"
	codeExternalHost      = "ZT1705"
	codeHostTwice         = "ZT1706"
	codeExternalTLS       = "ZT1707"
	codeHostAlias         = "ZT1708"
	codeMemberSessions    = "ZT1709"
	codeExternalOne       = "ZT1710"
	codeWildcard          = "ZT1711"
	codeExternalAddresses = "ZT1712"
	codePassthrough       = "ZT1713"
	codeCallAmbiguous     = "ZT1714"
	codePortRange         = "ZT1715"
)

// Problems with Credential documents and their use, reported by Parse and Check (kind_credential.go).
const (
	codeCredentialOne    = "ZT1751"
	codeCredentialHost   = "ZT1752"
	codeCredentialHeader = "ZT1753"
	codeCredentialSource = "ZT1754"
	codeCredentialValue  = "ZT1755"
	codeNoCredential     = "ZT1756"
	codeCredentialType   = "ZT1757"
)

// Problems with IdentityProvider documents, reported by Parse and Check (kind_identity_provider.go).
const (
	codeIssuerTwice     = "ZT1801"
	codeURL             = "ZT1802"
	codePlainURL        = "ZT1803"
	codeReservedAddress = "ZT1804"
	codeJWKSOne         = "ZT1805"
	codeJWKS            = "ZT1806"
	codeClaimTwice      = "ZT1807"
	codeForward         = "ZT1808"
	codeForwardTwice    = "ZT1809"
	codeLoginClient     = "ZT1810"
	codeSubjectClaim    = "ZT1811"
)

// Problems with Segment, Block and Exception documents, reported by Parse and Check (kind_segment.go,
// kind_block.go, kind_exception.go).
const (
	codeTwoSegments  = "ZT1901"
	codeBlockOne     = "ZT1902"
	codeForeignBlock = "ZT1903"
	codeSubjectForm  = "ZT1904"
	codePeers        = "ZT1905"
	codeNoUse        = "ZT1906"
)

// Problems with EdgeGateway documents and the services that use them, reported by Parse and Check
// (kind_gateway.go).
const (
	codeGatewayName         = "ZT2801"
	codeNoGateway           = "ZT2802"
	codeGatewayClosed       = "ZT2803"
	codePublicHost          = "ZT2804"
	codeListenerTwice       = "ZT2805"
	codeListenerPort        = "ZT2806"
	codeListenerSettings    = "ZT2807"
	codeListenerCertificate = "ZT2808"
	codeACME                = "ZT2809"
	codeNoListener          = "ZT2810"
	codeLoginProvider       = "ZT2811"
	codeLoginLimit          = "ZT2812"
	codeNoDestination       = "ZT2813"
	codePlainListener       = "ZT2814"
	codeWildcardACME        = "ZT2815"
)

// Problems with EdgeRoute documents, reported by Parse and Check (kind_route.go).
const (
	codeRouteHostTwice  = "ZT2851"
	codeRuleOne         = "ZT2852"
	codeRouteBackend    = "ZT2853"
	codeRouteWeights    = "ZT2854"
	codeRuleUnreachable = "ZT2855"
	codeRedirect        = "ZT2856"
	codeRedirectLoop    = "ZT2857"
	codeOrigin          = "ZT2858"
	codeRouteLimit      = "ZT2859"
	codeQuery           = "ZT2860"
	codeRewrite         = "ZT2861"
	codeRewritePrefix   = "ZT2862"
)

// Problems with the retries of a rule, reported by Parse and Check (kind_route_retry.go).
const (
	codeRetryStatus = "ZT2867"
	codeRetryLimits = "ZT2868"
	codeRetryPort   = "ZT2869"
)

// Problems with ServiceRoute documents and with subsets, reported by Parse and Check (kind_service_route.go).
const (
	codeRoutedService     = "ZT2873"
	codeRoutedPort        = "ZT2874"
	codeRoutedTwice       = "ZT2875"
	codeRoutedBackend     = "ZT2876"
	codeRoutedField       = "ZT2877"
	codeSubset            = "ZT2878"
	codeServiceRouteLimit = "ZT2879"

	CodeGatewayObject = "ZT2890"
)

// Problems with SPIRE settings, reported by Parse and Check (spire.go).
const (
	codeNoSPIRE         = "ZT2101"
	codeNoSPIREEntry    = "ZT2102"
	codeSPIREParent     = "ZT2103"
	codeSPIREParentForm = "ZT2104"
	codeSPIRESelector   = "ZT2105"
	codeSPIRETwice      = "ZT2106"
)

// Problems with Kubernetes settings, reported by Parse and Check (kubernetes.go).
const (
	codeClusterTwice = "ZT2201"
	codeOwnedTwice   = "ZT2202"
	codeForeignPods  = "ZT2203"
)

// Codes for failed assertions, reported by package policy.
const (
	CodeTestFailed = "ZT2001"
	CodeNever      = "ZT2002"
	CodeAlways     = "ZT2003"
	CodeUndecided  = "ZT2004"

	CodeExceptPlaintext = "ZT2005"
	CodeRouteDiffers    = "ZT2006"
	CodeExceptGateway   = "ZT2007"
	CodeExceptSimilar   = "ZT2008"
)

// Codes for warnings, reported by package policy.
const (
	WarnLinear       = "ZT3001"
	WarnWideGrant    = "ZT3002"
	WarnException    = "ZT3004"
	WarnEgress       = "ZT3005"
	WarnExpression   = "ZT3006"
	WarnHostConflict = "ZT3007"
	WarnOutage       = "ZT3008"
	WarnPlaceholder  = "ZT3009"
	WarnNotAccepted  = "ZT3010"
	WarnCollector    = "ZT3011"
	WarnVia          = "ZT3012"
	WarnRoute        = "ZT3013"
	WarnGatewayGrant = "ZT3014"
	WarnRouteHeader  = "ZT3015"
	WarnRouteSplit   = "ZT3016"
	WarnRouteExposes = "ZT3050"
	WarnRouteTimeout = "ZT3054"
	WarnRuleShadowed = "ZT3055"

	WarnRoutedSplit     = "ZT3056"
	WarnSharedCanary    = "ZT3057"
	WarnUnfollowedRoute = "ZT3058"
	WarnEmptyBackend    = "ZT3059"
	WarnBypassedRoute   = "ZT3060"
	WarnGatewayObject   = "ZT3070"

	WarnLoginAudience  = "ZT3017"
	WarnNotHolder      = "ZT3024"
	WarnNoConsent      = "ZT3020"
	WarnSegmentGateway = "ZT3021"
	WarnUnreachable    = "ZT3025"
	WarnNotTerminated  = "ZT3026"
	WarnSignedUpgrade  = "ZT3027"
	WarnRoutePaths     = "ZT3028"
	WarnUnnamedUsers   = "ZT3029"

	WarnCertificateLimit = "ZT3030"
	WarnExistingLogins   = "ZT3038"
	WarnAPIHost          = "ZT3039"
	WarnPlainRoute       = "ZT3052"
	WarnRedirectLoop     = "ZT3053"

	WarnPathParameter   = "ZT3061"
	WarnForgeableClient = "ZT3062"
	WarnBalancerClient  = "ZT3063"

	WarnOpenEgress   = "ZT3064"
	WarnApprovalsEnd = "ZT3065"
)

// Codes for conflicts with the cluster's stored state. Only the server reports them (packages apply and
// view).
const (
	CodeNameReserved  = "ZT4001"
	CodeOperatorBlock = "ZT4002"
	CodeNoConfig      = "ZT4003"
	CodeNewField      = "ZT4004"
	CodeOtherOwner    = "ZT4005"
	CodeOverQuota     = "ZT4006"
	CodeNoAddress     = "ZT4007"
	CodeValueErased   = "ZT4008"

	CodeNamespaceTaken = "ZT4009"
	CodeBlockedAddress = "ZT4010"
	CodeLoginAudience  = "ZT4011"
	CodeSegmentGateway = "ZT4015"
	CodeUntrustedCA    = "ZT4016"
	CodeHTTPSLost      = "ZT4017"
	CodeRequestsFail   = "ZT4018"
	CodeEdgeRouteFails = "ZT4019"
	CodeDerived        = "ZT4020"
	CodeNearQuota      = "ZT4021"
	CodeConnectionsEnd = "ZT4030"
)

// codeGroups lists every ztmesh problem code. docs/reference/problems.md is generated from this table.
var codeGroups = []codeGroup{
	{"Files and YAML", "", manual.URL("docs/reference/spec.md"), []codeInfo{
		{codeTooLarge, "The files exceed 64 MiB in total", "Split the spec by namespace, and apply each part separately."},
		{codeDocumentTooLarge, "A document exceeds 1 MiB, or manifests exceed their limits", "Split the document into smaller documents."},
		{codeTooManyDocuments, "The files contain more than 200,000 documents", "Split the spec by namespace, and apply each part separately."},
		{codeTooDeep, "Values are nested more than 32 levels deep", "Check for a missing closing bracket. No valid document is nested this deeply."},
		{codeTooManyValues, "A document has too many values (the limit is 64,000 line breaks and YAML punctuation characters combined)", "Split the document into smaller documents."},
		{codeInvalidUTF8, "The file is not valid UTF-8", "Save the file as UTF-8."},
		{codeUTF16, "The file is encoded as UTF-16 or UTF-32", "Save the file as UTF-8 without a byte order mark."},
		{codeBOM, "The file contains a byte order mark", "Save the file as UTF-8 without a byte order mark."},
		{codeControl, "The text contains NUL or another control character, either literally or as an escape sequence", "Remove the character. Line feeds and tabs are the only control characters allowed."},
		{codeNotYAML, "The file is not valid YAML or JSON", "Check the indentation, quotes and brackets on the reported line and the lines before it."},
		{codeAlias, "YAML anchors, aliases and merge keys are not allowed", "Repeat the full value wherever it is needed."},
		{codeTag, "YAML tags (\"!!str\", \"!x\") and directives (\"%YAML\") are not allowed", "Remove the tag or directive. To mark a value as a string, quote it."},
		{codeTooManyProblems, "Validation stopped after 1,000 problems", "Fix the reported problems, then run the command again."},
	}},
	{"Document structure", "", manual.URL("docs/reference/fields.md"), []codeInfo{
		{codeNotDocument, "A document is not a mapping with the keys apiVersion, kind, metadata and spec", "Start each document with \"apiVersion: " + APIVersion + "\", and separate documents with a \"---\" line."},
		{codeUnknownField, "The field does not exist", "See " + manual.URL("docs/reference/fields.md") + " for the fields of each kind."},
		{codeDuplicateKey, "A mapping contains a duplicate key", "Remove the duplicate key."},
		{codeWrongType, "The value has the wrong type", "Use the type that the message names. Quote a string that looks like a number or a Boolean."},
		{codeMissing, "A required field is missing", "Add the field, and give it a value."},
		{codeNull, "The field has no value", "Give the field a value, or remove the field if it is optional."},
		{codeEmptyList, "The list or mapping is empty; an empty value never means \"all\"", "Add an item, or remove the field if it is optional."},
		{codeRange, "The number or duration is out of range", "Use a value within the allowed range."},
		{codeDuration, "The value is not a valid duration", "Use a number with the unit ms, s, m or h, such as 90s or 1h30m. Write one day as 24h."},
		{codeUnsupported, "The kind Gateway is not supported", "Use an EdgeGateway for the listeners, and an EdgeRoute to send its requests to services."},
		{codeUnknownKind, "The kind does not exist", "Valid kinds are " + strings.Join(kindNames(), ", ") + "."},
		{codeAPIVersion, "The apiVersion is not " + APIVersion, "Set \"apiVersion: " + APIVersion + "\"."},
		{codeBadValue, "The value is not allowed for this field", "Use one of the allowed values."},
		{codeBadName, "The name is invalid", "Use a DNS label: at most 63 lowercase letters, digits and hyphens, not starting or ending with a hyphen."},
		{codeTooLong, "The string, list or map is too long", "Shorten the value, or split it across several documents."},
		{codeTimestamp, "The value is not a valid timestamp", "Use an RFC 3339 timestamp with a time zone and whole seconds, such as 2030-01-31T18:00:00Z or 2030-01-31T19:00:00+01:00."},
	}},
	{"Metadata and Mesh", "", manual.URL("docs/reference/kinds/mesh.md"), []codeInfo{
		{codeDuplicateDocument, "Two documents have the same kind, namespace and name", "Rename or remove one of the two documents."},
		{codeSecondMesh, "The spec contains more than one Mesh", "Remove all but one Mesh."},
		{codeMeshNamespace, "Documents of this kind must be in namespace \"mesh\"", "Set \"namespace: mesh\"."},
		{codeNotInMesh, "Documents of this kind are not allowed in the reserved namespace \"mesh\"", "Move the document to another namespace."},
		{codeTrustDomain, "The trust domain differs from the cluster's trust domain, which cannot be changed", "Use the trust domain that was passed to `ztd init`."},
		{codeReservedLabel, "Labels and annotations with the prefix \"ztmesh.dev/\" are reserved", "Use a prefix other than \"ztmesh.dev/\"."},
		{codeForeignDomain, "An alias or federated trust domain cannot be listed twice, be the mesh's own trust domain, or be a control plane's trust domain", "List only foreign trust domains, and list each of them once."},
		{codeCA, "The value is not a list of PEM-encoded CA certificates", "Provide only PEM-encoded CA certificates."},
		{codeVirtualRange, "The range cannot be used for virtual addresses", "Use an IPv4 range from /8 to /22 that no host uses, such as 240.77.0.0/16."},
		{codeSuffixTwice, "A DNS suffix is assigned to two namespaces", "Assign each DNS suffix to only one namespace."},
		{codeJWTIssuer, "The jwtIssuer is not a valid issuer URL", "Use an https URL without a query string or a trailing slash."},
		{codeLoginNamespaces, "An adminLogins entry must set namespaces for the editor role, and must omit namespaces for other roles", "For the editor role, list the namespaces that the editor may change. For other roles, remove the namespaces field."},
		{codeQuotaTwice, "A namespace appears in more than one entry of the Mesh's quotas", "Put all limits for the namespace in one entry."},
		{codeNetwork, "The Mesh's networks contradict each other, or no instance can join one of them", "Give each network its own name and clusters. A network of machines needs a gateway or \"routed: true\", and routed ranges must not overlap."},
	}},
	{"Workload", "", manual.URL("docs/reference/kinds/workload.md"), []codeInfo{
		{codePortNameTwice, "Two ports of a workload have the same name", "Give each port a unique name."},
		{codePortNumberTwice, "Two ports of a workload have the same number", "Give each port a unique number."},
		{codeTarget, "The target is not a loopback address and port", "Use 127.0.0.1:<port> or [::1]:<port>."},
		{codeReservedPort, "Port 15001 is reserved for the proxy", "Use a different port."},
		{codeLocalPortTwice, "Two tcpCalls entries have the same localPort", "Give each tcpCalls entry a unique localPort."},
		{codeTargetLoop, "A workload cannot use the same port as a target and as a localPort, because its proxy " +
			"would forward incoming calls to another service under the workload's identity", "Use different ports for the target and the localPort."},
		{codeCallNotTCP, "A tcpCalls entry refers to a port whose protocol is not TCP", "Use tcpCalls only for TCP ports. Call HTTP and gRPC services through proxy " +
			"port 15001, with the host name <service>.<namespace>.mesh."},
		{codeCallPortRequired, "A tcpCalls entry refers to a service with several TCP ports, but does not specify a port", "Specify the port as \"service:port-name\"."},
		{codePortOption, "The port's protocol does not support the option", "Use healthPath only on http and http2 ports. Use upgrades only on http ports. " +
			"Use serverFirst only on tcp ports. TCP ports do not support timeout, hosts, perConnection, continuous, authorizeOnce or " +
			"encodedSlashes. Set only one of continuous and authorizeOnce. allowEncodedPaths has no effect and can be removed."},
		{codeHealthPath, "The healthPath is not a valid path", "Use an absolute path, such as /healthz."},
		{codeAuthorizer, "A workload with an external authorizer has no HTTP or gRPC port", "Remove externalAuthorizer, or add a port with the protocol http, http2 or grpc."},
		{codeOpenProvider, "The users field is too broad, so any customer of the identity provider could obtain a matching token", "Add subjects, or require a claim that only your own machines, jobs or people have."},
		{codeSameMachines, "Two workloads in one namespace cannot be told apart, because their attest settings match the same machines and the same Unix user", "Give each workload a different attest.user, or select different machines."},
		{codeNoAttestation, "No instance of the workload can enroll", "Add another attestation method, or remove noJoinTokens."},
		{codePortHost, "The value is not a valid entry in a port's hosts", "Use a lowercase host name without a port, a wildcard such as \"*.shop.example\", " +
			"an IP address, or \"*.*.*.*\" for every IP address. Put an IPv6 address in brackets."},
		{codeAffinity, "The port's affinity is invalid", "Set exactly one of cookie, header and caller. TCP ports and ports with perConnection support only caller."},
		{codeDNSServer, "The value is not the IP address of a DNS server", "Use an IP address without a port, such as 10.0.0.53 or fd00::53."},
		{codeUDPDestination, "The value is not a valid UDP destination", "Use an IP address or a CIDR range without host bits, followed by a port, such as " +
			"10.0.0.5:123 or 10.2.0.0/16:8125. Put an IPv6 address or range in brackets, as in [fd00::/8]:514."},
		{codeHostAddress, "The value is not a valid further address", "Use an IP address or a CIDR range without host bits, such as 10.0.0.100 or fd00::/64, and list it once. " +
			"Loopback, link-local, multicast and virtual addresses cannot identify a host."},
	}},
	{"Grant", "", manual.URL("docs/reference/kinds/grant.md"), []codeInfo{
		{codeCaller, "A caller must set exactly one of workloads, namespaces, segments, spiffeIDs, anyWorkload and gateways", "Set exactly one of these fields. To use several, write a separate grant for each field."},
		{codeOtherCallee, "A grant names a service in another namespace, but only the service's owner can allow calls to it", "Move the grant to the service's namespace."},
		{codePortsRequired, "The service has several ports, but the grant does not specify any", "List the port names in \"ports\"."},
		{codeHTTPOnTCP, "Methods and paths do not apply to TCP ports", "Remove the methods and paths, or move the TCP ports to a separate grant."},
		{codeMixed, "A grant cannot apply the same methods or paths to ports with different protocols", "Write a separate grant for each protocol."},
		{codeMethod, "The value is neither an HTTP method nor a gRPC method", "Use an HTTP method such as GET or POST, or a gRPC method such as " +
			"pkg.Service/Method or pkg.Service/*. To allow all methods, omit the field."},
		{codeMethodDenied, "CONNECT and TRACE are always denied, so they cannot be granted", "Remove CONNECT and TRACE from \"methods\"."},
		{codeMethodKind, "The method does not match the port's protocol", "Use pkg.Service/Method or pkg.Service/* for gRPC ports, and methods such as GET or POST for HTTP ports."},
		{codePathsOnGRPC, "Paths do not apply to gRPC ports", "Use \"methods: [pkg.Service/Method]\" instead of paths."},
		{codePath, "The path is not canonical, so it would never match", "Use an absolute path such as /orders/7, or /orders/** to match everything under /orders."},
		{codeUsersAlone, "A caller sets the users field, but does not select any calling workloads", "Add workloads, namespaces, segments, spiffeIDs, anyWorkload or gateways. A request must match both the caller and the user."},
		{codeTargetOne, "A target must set exactly one of services, namespaces and allServices", "Set exactly one of these fields. To use several, write a separate grant for each field."},
		{codeWide, "The grant is in the wrong namespace for its type of target (services, namespaces or allServices)", "To target \"services\", put the grant in the namespace of those services. To target " +
			"\"namespaces\" or \"allServices\", put the grant in namespace \"mesh\"."},
		{codeWidePorts, "A grant that targets namespaces or allServices must specify ports", "List the port names in \"ports\"."},
		{codeClaim, "The identity provider does not declare the claim", "Add the claim and its kind to the IdentityProvider's claims."},
		{codeClaimValue, "The value does not match the claim's kind", "Use \"true\" or \"false\" for a boolean claim, and an integer for a number claim. In " +
			"a test, only claims of kind list or words can have several values."},
		{codeHeader, "The header name is invalid or reserved", "Use a custom header with a lowercase name, such as x-team."},
		{codeHeaderValue, "The header value is invalid", "Use printable ASCII characters, without leading or trailing spaces."},
		{codeForwardedHeader, "The header is reserved for forwarding a verified claim, so it cannot be set or matched anywhere else", "Use a different header."},
		{codeCIDR, "The value is not a canonical CIDR range", "Use CIDR notation with all host bits set to zero, such as 10.0.0.0/8, 192.0.2.7/32 or fd00::/8."},
		{codeZone, "The time zone does not exist", "Use an IANA time zone name, such as Europe/Berlin or UTC."},
		{codeClock, "The start or end of a time window is invalid", "Use the format HH:MM. The end can be 24:00. If the end is earlier than the start, the window crosses midnight."},
		{codeCEL, "The CEL expression is invalid or uses an unsupported feature", "The available variables are " + strings.Join(CELVariables(), ", ") + ". See " + manual.URL("docs/reference/kinds/grant.md") + " for the supported functions."},
		{codeUpgrade, "A grant allows an upgrade that the port does not accept", "Add \"upgrades\" to the workload's HTTP port, or select different ports."},
		{codeUpgradeMethod, "Upgrade requests always use the GET method", "Remove \"methods\", and write a separate grant for requests that are not upgrades."},
		{codeConditionOnTCP, "Conditions on users, headers and CEL expressions do not apply to TCP ports", "Remove the condition, or move the TCP ports to a separate grant."},
		{codeServerFirst, "A grant to a serverFirst port cannot set \"when\" or \"until\", because callers are authorized during the TLS handshake", "Remove \"when\" and \"until\", or move the serverFirst ports to a separate grant. A grant with \"learn\" may set \"until\"."},
		{codeExternalCondition, "The condition is not supported for an external service, because the caller's own proxy authorizes the call", "Remove the condition, or move the external services to a separate grant."},
		{codeSPIFFEID, "The value is not a valid SPIFFE ID for a workload", "Use the form spiffe://<trust domain>/<path>."},
		{codeAliasID, "The SPIFFE ID uses an outdated name of the mesh's trust domain", "Use the current trust domain in the SPIFFE ID. Both IDs identify the same caller."},
		{codeNotAdmitted, "The service's segment does not admit one of the grant's callers", "Add the caller's segment to \"admits\" in the service's Segment, or remove the caller from the grant."},
		{codeUserOnTCP, "The service's segment requires a user, but TCP connections do not identify a user", "Remove the TCP ports from the grant, or remove requireUser from the Segment."},
		{codeExceptEverything, "A grant's except list excludes every request that the grant allows", "Narrow the except list, or remove the grant. An except entry also excludes " +
			"all subpaths of its paths. It does not affect other grants."},
		{codeExceptNothing, "A method or path in an except entry matches no request that the grant allows", "List only methods and paths that the grant allows."},
		{codeUserPath, "Each claim in userPaths must be a whole path segment, and a grant can use at most two different claims", "Use a path such as \"/users/{sub}/**\", in which each {claim} is a whole segment."},
		{codeUserPathNoUser, "A grant that sets userPaths must also set from.users", "Add from.users, and set its provider."},
		{codeUserPathKind, "Only string claims can be used in userPaths", "Use sub or another claim of kind string."},
		{codeGatewayUsers, "A grant for gateways must set exactly one of users and anonymous, and no other grant can set anonymous", "Set users to require a login or a bearer token, or set \"anonymous: true\" to allow everyone who can reach the gateway."},
		{codeGatewayGrant, "A gateway cannot connect its clients to this external service", "Give an HTTP service one exact host, list ports instead of portRanges, and name this gateway in via if the service has a Credential."},
		{codeOnRequest, "A grant with onRequest must name gateways and users, and must be enforced", "Set from.gateways, and set from.users to the people who may request access."},
		{codeApproval, "A file contains a grant that an approval created", "Remove the grant from the file. Applies leave approved access in place until it expires."},
		{codeLearn, "A grant with learn must expire, and cannot target an external service", "Set until. For learning mode without an end date, set decisions.learn in the Mesh instead."},
		{codeOAuth2ProxyHeader, "The condition reads a header of oauth2-proxy, which the proxies of a workload with oauth2ProxyHeaders replace", "Match the user in from.users instead."},
	}},
	{"References", "", manual.URL("docs/reference/spec.md"), []codeInfo{
		{codeReference, "The value is not a valid reference", "Use the form name or namespace/name."},
		{codeNoWorkload, "The workload does not exist", "Check the spelling. To refer to another namespace, use namespace/name."},
		{codeNoNamespace, "The namespace contains no workloads", "Check the spelling of the namespace."},
		{codeNoService, "The service does not exist", "Check the spelling. A workload is a service only if it lists ports in \"serves\"."},
		{codeNoPort, "The service has no such port", "Use a port name from the workload's \"serves\" list."},
		{codeNoGrant, "The grant does not exist", "Check the spelling. To refer to another namespace, use namespace/name."},
		{codeNoProvider, "The identity provider does not exist", "Check the spelling. Identity providers are defined in namespace \"mesh\"."},
		{codeNoSegment, "The segment does not exist", "Check the spelling. Segments are defined in namespace \"mesh\"."},
		{codeNoTrustDomain, "The trust domain is unknown", "Add the trust domain and its bundle to \"federation\" in the Mesh."},
	}},
	{"Assertion", "", manual.URL("docs/reference/kinds/assertion.md"), []codeInfo{
		{codeRequest, "A test's request is invalid", "Use a request such as \"GET orders /orders/7\", \"GRPC svc pkg.Service/Method\" or " +
			"\"TCP db\". To select a port, append its name, as in orders:http."},
		{codeByWithDeny, "\"by\" cannot be combined with \"want: deny\", because grants only allow requests", "Remove \"by\", or set \"want: allow\"."},
		{codeRequestProtocol, "The request does not match the port's protocol", "Use a TCP request for a TCP port, a GRPC or HTTP request for a gRPC port, and an HTTP request for an HTTP port."},
		{codeRequestPort, "The service has several ports, but the request does not specify one", "Append the port name to the service, as in \"GET orders:http /orders/7\"."},
		{codeSubject, "A test's caller must set exactly one of workload, spiffeID and gateway", "Set one of the three fields."},
		{codeSource, "A test's source is not an IP address", "Use an IP address, such as 10.1.2.3."},
		{codeTestOfTCP, "A test with a TCP request cannot set headers, and can set a user only with a gateway", "Remove the headers and the user from the test."},
		{codeStatement, "A \"never\" or \"always\" statement cannot set users, except or userPaths", "Remove the fields \"users\", \"except\" and \"userPaths\" from the statement. A statement always covers all users."},
		{codeTooManyTests, "The Assertions in one namespace have more than 10,000 tests and statements", "Remove redundant tests, or replace groups of tests with a statement in \"never\" or \"always\"."},
	}},
	{"Service", "", manual.URL("docs/reference/kinds/external-service.md"), []codeInfo{
		{codeServiceOne, "A Service must set exactly one of workloads and external", "Set either workloads or external, but not both."},
		{codeForeignMember, "A Service cannot list a workload from another namespace", "List only workloads in the Service's own namespace."},
		{codeServiceName, "A Service has the same name as a workload that serves ports", "Rename the Service or the workload."},
		{codeMemberPorts, "Two workloads of a Service have ports with the same name but different numbers or protocols", "Use the same number and protocol for both ports, or give the ports different names."},
		{codeExternalHost, "The value is not a valid external host name", "Use a lowercase DNS name, such as api.example.com, or a wildcard, such as \"*.example.com\". IP addresses and names that end in .mesh are not allowed."},
		{codeHostTwice, "Two services in one namespace have the same external host or alias", "List each host, address range or alias only once in a namespace. External services can share a host or range only if they have no port in common."},
		{codeExternalTLS, "TLS is disabled for an external service", "Enable TLS, or add an Exception with \"finding: plaintext-egress\" for the service."},
		{codeHostAlias, "The value is not a valid alias", "Use a lowercase DNS name, such as orders or orders.corp.example. IP addresses and names that end in .mesh are not allowed."},
		{codeMemberSessions, "Two workloads of a Service have ports with the same name but different affinity, grpc or perConnection settings", "Use the same settings for both ports, and apply both workloads together."},
		{codeExternalOne, "An external service must set exactly one of hosts and addresses, and exactly one of port and ports unless it has portRanges", "Set one of the two fields. To use both hosts and addresses, declare two Services."},
		{codeWildcard, "The wildcard is malformed or too broad", "Write \"*.\" followed by at least two labels, as in \"*.example.com\". The wildcard matches subdomains of any depth."},
		{codeExternalAddresses, "A service with addresses can only forward TCP connections unchanged", "Set \"tls: {passthrough: true}\" if the application encrypts its calls. " +
			"Otherwise, set \"tls: {disabled: true}\" and add an Exception with \"finding: plaintext-egress\"."},
		{codePassthrough, "A passthrough service cannot have a credential or disable TLS", "Remove either tls.passthrough or the other setting."},
		{codeCallAmbiguous, "A tcpCalls entry refers to an external service with several hosts or ports, a wildcard, or addresses", "Remove the tcpCalls entry and call the server by its real name, " +
			"or declare a separate Service with one host and one port."},
		{codePortRange, "A port range is malformed, or the service cannot have port ranges", "Write each range as in \"portRanges: [50000-50100]\". " +
			"Only a TCP service without a client certificate can have port ranges."},
	}},
	{"Credential", "", manual.URL("docs/reference/kinds/external-service.md#credential"), []codeInfo{
		{codeCredentialOne, "A Credential must set exactly one of header, oauth, aws, clientCertificate, certificate and loginClient", "Set one of the six fields."},
		{codeCredentialHost, "A Credential does not list a host of a service or listener that uses it, or lists a wildcard although its type is not aws, certificate or clientCertificate", "Add the exact host name to the Credential's hosts, or move the host to a Service without the Credential."},
		{codeCredentialHeader, "The header cannot carry a credential", "Use the header that the API documents, such as authorization or x-api-key."},
		{codeCredentialSource, "A Credential's source must set exactly one of vault and kubernetes", "Set one of the two fields. To provide the value with `ztctl credential set`, remove the source field."},
		{codeCredentialValue, "A document cannot contain a secret value", valueHint},
		{codeNoCredential, "The Credential does not exist", "Check the spelling. A Service or a gateway can use only a Credential in its own namespace."},
		{codeCredentialType, "The Credential has the wrong type for this use", "Use header, oauth or aws for the credential of an external service, clientCertificate for its TLS, certificate for a listener, and loginClient for a login."},
	}},
	{"IdentityProvider", "", manual.URL("docs/reference/kinds/identity-provider.md"), []codeInfo{
		{codeIssuerTwice, "Two identity providers have the same issuer", "Define only one IdentityProvider for each issuer."},
		{codeURL, "The value is not a canonical URL", "Use the form https://host/path, with a lowercase host."},
		{codePlainURL, "An identity provider's issuer or key URL uses plain HTTP", "Use https, or add an Exception with \"finding: plaintext-jwks\" for the provider in namespace \"mesh\"."},
		{codeReservedAddress, "The host is a reserved address: loopback, link-local, multicast, cloud metadata or unspecified", "Use a different host, or add an Exception with \"finding: reserved-address\" whose peers include the address."},
		{codeJWKSOne, "An identity provider's jwks must set exactly one of uri and inline", "Set either uri or inline, but not both."},
		{codeJWKS, "The value is not a JWK Set of public signing keys", "Include only the provider's public keys. In each key, \"kty\" must be RSA, EC or OKP, and \"use\" must be \"sig\"."},
		{codeClaimTwice, "A claim is declared twice", "Remove the duplicate claim declaration."},
		{codeForward, "The claim cannot be forwarded, because it is undeclared or has the wrong kind", "Forward \"sub\" or a declared claim. The groupsClaim must be declared with \"kind: list\"."},
		{codeForwardTwice, "Two identity providers forward claims in the same header", "Use a different header for each provider."},
		{codeLoginClient, "An identity provider's loginClient or related login settings are invalid", "Set loginClient to a public client that is listed in audiences, and " +
			"loginRedirect to the loopback URL that is registered for that client."},
		{codeSubjectClaim, "An identity provider's subjectClaim cannot identify a user, or conflicts with a declared claim", "Name a top-level string claim that is unique for each user and never changes, such as oid."},
	}},
	{"Segment", "", manual.URL("docs/reference/kinds/mesh.md#segment"), []codeInfo{
		{codeTwoSegments, "A workload cannot belong to two segments", "Remove the workload or namespace from one of the two segments."},
	}},
	{"Block and Exception", "", manual.URL("docs/reference/kinds/block.md"), []codeInfo{
		{codeBlockOne, "A Block must select callers or services, and can use only one field to select callers", "Set one of workloads, namespaces, trustDomains, spiffeIDs, users and instances. To use several, write a separate Block for each field."},
		{codeForeignBlock, "A Block cannot affect calls unless the caller or the service is in the Block's namespace", "Limit the Block to callers or services in its own namespace, or move the Block to namespace \"mesh\"."},
		{codeSubjectForm, "The Exception's subject is invalid", "Set subject to a port (\"service:port\"), an external service, an identity " +
			"provider or the Mesh. The subject must be in the Exception's namespace."},
		{codePeers, "The Exception's peers field is missing, or is not allowed for this finding", "Set \"peers\" if the finding is \"plaintext\" or \"reserved-address\". Otherwise, omit \"peers\"."},
		{codeNoUse, "The field has no effect", "Remove the field or Exception that has no effect."},
	}},
	{"Failed assertions", "`ztctl test` and `ztctl apply`", manual.URL("docs/reference/kinds/assertion.md"), []codeInfo{
		{CodeTestFailed, "A test failed because the actual verdict differs from the expected verdict", "Correct the grants, the routes or the test."},
		{CodeNever, "A grant allows a request that a \"never\" statement forbids", "Narrow the grant or the statement."},
		{CodeAlways, "An \"always\" statement requires a request to be allowed, but no unconditional grant allows the request", "Add a grant without conditions, or narrow the statement."},
		{CodeUndecided, "The statement cannot be verified, because it is too large or because an external authorizer may deny the requests", "Split the statement into smaller statements."},
		{CodeExceptPlaintext, "A \"never\" statement passes, but an Exception still allows matching calls without TLS", "No action is needed if the Exception is intended. After the Exception expires, the statement applies to all callers."},
		{CodeRouteDiffers, "A test or statement passes, but a gateway's routes give a client another result, or do not forward the request", "Correct the EdgeRoute, or test the public URL."},
		{CodeExceptGateway, "A \"never\" statement about workloads passes, but a Grant allows matching requests through a gateway", "No action is needed if the Grant is intended. To forbid such requests, add a statement with \"gateways: ['*']\"."},
		{CodeExceptSimilar, "A \"never\" statement passes, but a Grant allows a subpath of one of its paths, or the path with another final slash or letter case", "No action is needed if the Grant is intended. To forbid such requests, end the statement's path with \"/**\" or add the other spelling, and narrow the Grant."},
	}},
	{"SPIRE", "", manual.URL("docs/guides/spire.md"), []codeInfo{
		{codeNoSPIRE, "The Mesh does not configure a SPIRE server", "Add \"spire\" to the Mesh, or remove the field that requires SPIRE."},
		{codeNoSPIREEntry, "A workload gets its certificates from SPIRE, but does not set attest.spire", "Add attest.spire with a parent and selectors, or set \"identity: ztmesh\"."},
		{codeSPIREParent, "The workload's namespace is not allowed to use this SPIRE parent", "Use a parent that spire.parents in the Mesh assigns to the namespace, or " +
			"ask an administrator to assign this parent to the namespace."},
		{codeSPIREParentForm, "The value is not the SPIFFE ID of a SPIRE agent or a node alias", "Use an ID from `spire-server agent list`, or the ID of the node alias entry that groups the hosts."},
		{codeSPIRESelector, "The value is not a valid SPIRE selector", "Use the form type:value, such as \"unix:user:orders\"."},
		{codeSPIRETwice, "Two workloads in one namespace have the same SPIRE parent and selectors, so each could obtain the other's identity", "Run the workloads as different Unix users, and add a selector for each user."},
	}},
	{"Kubernetes", "", manual.URL("docs/reference/kinds/mesh.md"), []codeInfo{
		{codeClusterTwice, "Two Kubernetes clusters have the same name or provider", "List each cluster once, and give each cluster its own provider."},
		{codeOwnedTwice, "Two Kubernetes clusters own the same namespace", "List the namespace in \"owns\" for only one cluster. The namespace's workloads can still run in both clusters."},
		{codeForeignPods, "A Workload cannot select pods that belong to a different mesh namespace", "Move the Workload to the namespace that the pods belong to, or ask an " +
			"administrator to change the cluster's podsBelongTo in the Mesh."},
	}},
	{"EdgeGateway", "", manual.URL("docs/reference/kinds/edge-gateway.md"), []codeInfo{
		{codeGatewayName, "An EdgeGateway has the same name as a Workload or a Service", "Rename one of the two documents."},
		{codeNoGateway, "The EdgeGateway does not exist", "Check the spelling. To refer to another namespace, use namespace/name."},
		{codeGatewayClosed, "The EdgeGateway does not admit the namespace of the Service, route or grant", "Ask the gateway's owners to add the namespace to egress.namespaces."},
		{codePublicHost, "The value is not a valid host for a listener, a route, a login or a certificate", "Use a lowercase DNS name without a port, such as wiki.corp.example. A listener, a route or a certificate can also have a wildcard, such as \"*.corp.example\"."},
		{codeListenerTwice, "Two listeners of a gateway have the same host and scheme", "Keep one listener for the host, and list all of its namespaces there."},
		{codeListenerPort, "A gateway uses one port for two purposes", "Use different ports for the listeners, httpPort and egress.port."},
		{codeListenerSettings, "Listeners that share a port have different scheme, proxyProtocol, trustedHops or loadBalancerCIDRs settings", "Use the same settings for both listeners, or move one listener to another port."},
		{codeListenerCertificate, "An HTTPS listener must set exactly one of certificate and acme", "Set certificate to the name of a certificate Credential, or set \"acme: true\"."},
		{codeACME, "A listener uses ACME, but the gateway has no ACME server or no HTTP port", "Add \"acme: {directory: URL}\" to the gateway's spec."},
		{codeNoListener, "The gateway has no listener for the host", "Use a host that a listener matches, or ask the gateway's owners to add a listener. The wildcard \"*.\" matches only one label."},
		{codeLoginProvider, "The provider of a login has no issuer URL", "Use an IdentityProvider whose issuer publishes an OpenID Connect discovery document."},
		{codeLoginLimit, "The maxUnchecked of a login leaves too little time for a recheck", "Set maxUnchecked to at least twice the recheck interval, or shorten recheck."},
		{codeNoDestination, "The destinations of the EdgeGateway do not cover an external service", "Ask the gateway's owners to add the service's hosts or addresses, its ports and its namespace to destinations, or to egress.destinations if the Service names the gateway in via."},
		{codePlainListener, "A plain HTTP listener has a certificate", "Remove certificate and acme. To accept both schemes, list the host in two listeners."},
		{codeWildcardACME, "A route has a wildcard, but the listener gets its certificates from ACME", "List the exact hosts in the route, or ask the gateway's owners to give the listener a wildcard certificate."},
	}},
	{"EdgeRoute", "", manual.URL("docs/reference/kinds/edge-gateway.md#edgeroute"), []codeInfo{
		{codeRouteHostTwice, "Two namespaces route the same host on one gateway, or two routes have the same match on a host", "Use another host, or move the route to the namespace that has the host."},
		{codeRuleOne, "A rule must set exactly one of to and redirect", "Set either to or redirect, but not both."},
		{codeRouteBackend, "The backend is not one HTTP or gRPC port of a service in the route's namespace", "Use a Workload or a Service in the route's namespace. Set port if the service has several ports."},
		{codeRouteWeights, "All backends of a rule have the weight 0", "Give at least one backend a positive weight, or remove the rule."},
		{codeRuleUnreachable, "A rule or a path never matches a request", "The first matching rule handles a request. Move the narrower rule before the wider rule, or remove it."},
		{codeRedirect, "The redirect's host, path or status is invalid", "Set host, path or prefix, and optionally one of the statuses 301, 302, 303, 307 and 308."},
		{codeRedirectLoop, "A redirect leads back to its own rule", "Narrow the rule's paths, or add an earlier rule for the target. To redirect one host to another, put the two hosts in separate routes."},
		{codeOrigin, "The value is not a valid CORS origin", "Use the form https://host or https://host:port, with a lowercase host and no wildcard, or use \"*\" alone."},
		{codeRouteLimit, "The routes of one namespace exceed a limit on a gateway", "Combine paths with \"*\" and \"**\", remove hosts or rules, use a wildcard certificate, or move some routes to another gateway."},
		{codeQuery, "The name or the values of a query parameter are invalid", "Write the name and the values without percent-encoding. A name can have 256 bytes, and its values 1,024 bytes in total."},
		{codeRewrite, "The new path or prefix is invalid", "Use one literal path that starts with \"/\", without a query, percent-encoding, or empty or dot segments."},
		{codeRewritePrefix, "The paths of a rule have no single prefix to replace", "Write each path as a literal prefix followed by \"/**\", such as /api/**. To replace the whole path, set path instead of prefix."},
		{codeRetryStatus, "A status cannot be retried", "List only the statuses of temporary failures, such as 503 or the gRPC status unavailable."},
		{codeRetryLimits, "The limits of a rule leave no room for a retry", "Make attemptTimeout shorter than timeout, and use a budgetPercent from 1 to 100."},
		{codeRetryPort, "A rule retries the requests to a port with perConnection", "Remove retry, or set its attempts to 0. The port keeps each client on one connection to one instance, which a retry would leave."},
	}},
	{"ServiceRoute", "", manual.URL("docs/reference/kinds/service-route.md"), []codeInfo{
		{codeRoutedService, "The routed service is external, or is in another namespace", "Name a Workload, or a Service with workloads, in the route's namespace."},
		{codeRoutedPort, "The route applies to a TCP port or to a port with perConnection", "List only HTTP and gRPC ports without perConnection in ports."},
		{codeRoutedTwice, "Two routes apply to the same calls", "Put all rules for the port in one ServiceRoute, or give the routes different ports."},
		{codeRoutedBackend, "A backend is not one of the service's workloads, or does not serve a routed port", "Use the service itself, or one of its workloads that serves all routed ports. Remove a workload from the route before or together with removing it from the Service."},
		{codeRoutedField, "The field is supported only in an EdgeRoute", "Remove the field."},
		{codeSubset, "The name of a subset is invalid, or an external service has a subset", "Use a DNS label, and only for a Workload or a Service with workloads."},
		{codeServiceRouteLimit, "A list of values, or the ServiceRoutes of one namespace, exceed a limit", "Combine paths with \"*\" and \"**\", remove rules or backends, or list only the ports that need the routes."},
		{CodeGatewayObject, "A Gateway API object is invalid, or the servers would not accept it", "Correct the object as the message describes."},
	}},
	{"Warnings", "`ztctl lint` and `ztctl apply`", manual.URL("docs/reference/problems.md#warnings"), []codeInfo{
		{WarnLinear, "More than 100 grants differ only in their conditions, so the proxy must evaluate them one at a time", "Combine the values in one grant, or distinguish the grants by caller, method, path or a string claim."},
		{WarnWideGrant, "A grant allows calls to services in other namespaces", "Ask the owners of the services to write grants in their own namespaces."},
		{WarnException, "An Exception is active", "Fix the underlying issue before the Exception expires."},
		{WarnEgress, "Only the caller's own proxy authorizes calls to an external service, so traffic that bypasses the proxy is not checked", "Configure the network to block traffic that does not come from a proxy."},
		{WarnExpression, "A grant has a CEL expression, which Assertions cannot analyze", "Use headers, windows, sourceCIDRs or users instead, if possible."},
		{WarnHostConflict, "A caller cannot reach an external host, because services in several namespaces define the host differently", "Use the same port, protocol and tls settings in each service, or declare the host in the caller's namespace."},
		{WarnOutage, "svidTTL is less than twice outageTarget, so certificates may expire during an outage that is shorter than the target", "Increase svidTTL, or decrease outageTarget in the Mesh."},
		{WarnPlaceholder, "A placeholder such as {sub} in \"paths\" or \"except\" looks like a claim, but matches any path segment", "Use userPaths to limit users to their own resources, or use * to match any segment."},
		{WarnNotAccepted, "Callers in another namespace have not accepted an external service, so they can call it only through the explicit proxy port", "Ask the owners of the callers to add the service to acceptExternal in their Workloads, or ask an administrator to add it to acceptExternal in the Mesh."},
		{WarnCollector, "Spans cannot reach the mesh service that tracing.collector names", "Declare the collector's port, and add a Grant that allows every traced workload to call it."},
		{WarnVia, "Calls to an external service are denied, because its gateway was deleted, no longer admits the service's namespace or servers, or cannot use the forward proxy", "Restore the gateway's settings, or change the Service's via field."},
		{WarnRoute, "A gateway does not serve a host of a route, or denies the requests for one of its backends", "Restore the gateway's listener, change the route, or add a Grant that lists the gateway in from.gateways."},
		{WarnGatewayGrant, "A grant cannot work as written through one of its gateways", "Restore the gateway's settings, or change the grant."},
		{WarnRouteHeader, "A route sets, adds or removes a header that a Grant of its backend tests", "If the Grant is meant to test what the client sent, remove the header from requestHeaders or test another header."},
		{WarnRouteSplit, "The workloads that share a rule's requests have different Grants", "Give the workloads the same Grants for the gateway, for example by listing all of them in to.services."},
		{WarnRouteExposes, "A changed rewrite lets clients reach other paths of a backend", "Only a plan reports this. If the paths must stay private, restore the rewrite, or leave them out of the Grants."},
		{WarnRouteTimeout, "A rule's timeout is longer than the timeout of a backend's port", "Raise the port's timeout, or shorten the rule's."},
		{WarnRuleShadowed, "Another route on the same host gets all requests of a rule", "Make the rule more specific than the other route's rule, or remove it."},
		{WarnLoginAudience, "A gateway's login client is one of its provider's audiences", "Register a separate client for the gateway, or remove the client from the provider's audiences."},
		{WarnNotHolder, "A workload or gateway has a destination behind the forward proxy, but may not hold its Credential", "Send the calls through a listed gateway, or add the caller to the Mesh's forwardProxy.holders."},
		{WarnNoConsent, "An Exception for reserved addresses has no effect until another namespace agrees", "Ask the namespace that the warning names to add an Exception for the same subject. For an ACME server, that namespace is \"mesh\"."},
		{WarnSegmentGateway, "A Grant lets a gateway into a Segment that includes or admits the gateway only through its namespace", "Add the gateway to the workloads of its Segment, or delete the Grant. Until then, the Grant stays in effect, but it and its routes cannot be changed."},
		{WarnUnreachable, "A Grant's callers cannot reach any instance of the service, because the two are in different networks", "Give the service's network a gateway and start it, or list the callers' network in its reachableFrom. Upgrade callers whose agents are too old to use gateways."},
		{WarnNotTerminated, "An entry of a Workload's terminateTLS has no effect", "List only external HTTP services that use TLS, and that the workload has accepted and may call."},
		{WarnSignedUpgrade, "A Grant allows WebSockets to a service that has an aws Credential", "Declare the WebSocket host in a Service with passthrough, and let the application sign the handshake."},
		{WarnRoutePaths, "A change to a route's paths or to a port's encodedSlashes makes a gateway deny or allow ambiguous paths", "Only a plan reports this. To keep URLs with encoded slashes and percent signs working, give the application a host whose route has no paths."},
		{WarnUnnamedUsers, "The users of a provider can reach a workload with oauth2ProxyHeaders, but do not appear in those headers", "Check the Workload's oauth2ProxyProvider, or let the application read x-ztmesh-provider and x-ztmesh-subject."},
		{WarnCertificateLimit, "The hosts of a domain need more certificates than Let's Encrypt issues in a week", "Give the listener a wildcard certificate, or add the hosts over several weeks."},
		{WarnExistingLogins, "Existing logins do not get a forwarded claim or an API host at once", "Only a plan and an apply report this. Make the change before an application depends on it, or end the logins."},
		{WarnRoutedSplit, "The workloads that share a ServiceRoute's requests have different Grants", "Give the workloads the same Grants, for example by naming the Service in to.services instead of its workloads."},
		{WarnSharedCanary, "A workload that a ServiceRoute selects by a header also receives the other requests", "Add a last rule that says where the other requests go."},
		{WarnUnfollowedRoute, "Public requests skip the route of a service, because gateways follow neither a ServiceRoute nor an HTTPRoute whose parent is a Service", "Repeat its backends, timeout and retries in the public route, or add the Gateway to the parentRefs of the Service's route."},
		{WarnAPIHost, "Only one of two routes agrees that a page's login covers an API host", "List the API's host in apiHosts of the page's route. List the page's origin in cors.origins of the API's route, and set cors.credentials."},
		{WarnPlainRoute, "A route forwards plain HTTP requests to a service that needs a user", "Redirect the requests to https, or add a Grant with \"anonymous: true\" for the public methods and paths."},
		{WarnRedirectLoop, "A redirect leads back to its own rule through a wildcard or another scheme", "Add a route for the target of the redirect, or change the redirect."},
		{WarnEmptyBackend, "A route's backend has a positive weight, but no ready instance", "Only a plan against a cluster and an apply report this. Correct the subset's name, start an instance, or give the backend the weight 0."},
		{WarnBypassedRoute, "A ServiceRoute applies to none of the Kubernetes Services that select its pods", "Only a plan against a cluster and an apply report this. Set kubernetesService to the name of the Service that the callers use."},
		{WarnPathParameter, "A path has a segment such as :id or $id, which matches any segment only in \"except\" and \"never\"", "Write {id} or * to match any segment. In a test, use a real value."},
		{WarnForgeableClient, "A Grant's sourceCIDRs depend on a listener that takes the client's address from any peer", "Set loadBalancerCIDRs on the listener. If a firewall already admits only the load balancer, list 0.0.0.0/0 and ::/0."},
		{WarnBalancerClient, "A Grant's sourceCIDRs overlap the loadBalancerCIDRs of one of its gateways", "Leave the load balancers' addresses out of sourceCIDRs, or narrow loadBalancerCIDRs."},
		{WarnOpenEgress, "An EdgeGateway has destinations, but its egress forwards calls to any server", "List the servers that workloads may call in egress.destinations."},
		{WarnApprovalsEnd, "A change to a Grant with onRequest ends its approved access and pending requests", "Only a plan and an apply report this. Check \"ztctl access list\" just before you apply the change."},
		{WarnGatewayObject, "A Gateway API object has an unresolved reference, or its translation depends on facts that are not in the files", "Correct the reference, or add the Services, Deployments, Namespaces, Gateways and ReferenceGrants to the files."},
	}},
	{"Conflicts with stored state", "`ztctl apply`", manual.URL("docs/reference/changes.md"), []codeInfo{
		{CodeNameReserved, "The name belonged to a deleted workload whose certificates may still be valid", "Choose another name, or apply the workload after the old certificates expire."},
		{CodeOperatorBlock, "An active Block created with `ztctl block` has the same name", "Remove the existing Block with `ztctl unblock`, or choose another name."},
		{CodeNoConfig, "No valid proxy configuration can be generated from the spec", "This is a bug in ztmesh. Please report it."},
		{CodeNewField, "A server runs an older version that does not support a field", "Upgrade or remove the older server, then apply the spec again."},
		{CodeOtherOwner, "The namespace is managed by another tool or Kubernetes cluster", "Apply the change with the tool that manages the namespace (ztctl or a " +
			"Kubernetes cluster), or edit the cluster's \"owns\" list in the Mesh."},
		{CodeOverQuota, "The change would grow a namespace beyond one of its quotas", "Make the namespace smaller, or ask an administrator to raise the limit in the Mesh's quotas field."},
		{CodeNoAddress, "A new service gets no virtual address, because the range is exhausted (a warning that does not reject the change)", "Ask an administrator to enlarge virtualCIDR in the Mesh."},
		{CodeValueErased, "The change erases a gateway's ACME keys or a Credential's value, because it deletes them or an older server cannot suspend the value (a warning that does not reject the change)", "No rollback restores an erased secret. For a Credential, run `ztctl credential set` after the change. Until then, calls that need the value fail with status 503."},
		{CodeNamespaceTaken, "The change takes namespaces from a Kubernetes cluster (a warning that does not reject the change)", "To leave the namespaces with the cluster, keep the cluster's \"owns\" list in the Mesh. Run `ztctl get mesh -o yaml` before the change to see the list."},
		{CodeBlockedAddress, "A Block lists an email address as a subject, so it may stop nobody (a warning that does not reject the change)", "Unless the provider uses addresses as subjects, list the subject that `ztctl session list` shows."},
		{CodeLoginAudience, "A new or changed login client is already one of its provider's audiences", "Register a separate client for the gateway, or remove the client from the provider's audiences."},
		{CodeSegmentGateway, "The change lets a gateway into a Segment, or alters its access, although no Segment names the gateway", "Ask an administrator to add the gateway to the workloads of its Segment."},
		{CodeUntrustedCA, "The change terminates TLS with a CA that the running applications cannot trust yet (a warning that does not reject the change)", "Apply instanceCA alone, restart the applications, and then add terminateTLS."},
		{CodeHTTPSLost, "A change to terminateTLS denies https:// or wss:// calls that were allowed (a warning that does not reject the change)", "Keep the service in terminateTLS unless the application calls it with http://, and add a Grant with upgrades for WebSockets."},
		{CodeRequestsFail, "The change moves requests from a ready instance to a subset, or to a ServiceRoute's backend, that has none (`ztctl apply` needs a confirmation or `--yes`)", "Start the backend's instances first, and wait until `ztctl status` shows them. Until then, give the backend the weight 0."},
		{CodeEdgeRouteFails, "The change moves an EdgeRoute's requests from a ready instance to a service that has none (a warning that does not reject the change)", "Start the service's instances first, and wait until `ztctl status` shows them."},
		{CodeDerived, "The document is derived from a Gateway API object, or has the name of such a document", "Change that object with kubectl, or choose another name."},
		{CodeNearQuota, "A namespace would use at least 80% of its memory quota, or so much more that the servers would withhold documents (a warning that does not reject the change)", "Shorten the lists that the message names, or ask an administrator to raise memoryMiB in the Mesh's quotas."},
		{valuebinding.CodeExceeded, "A Credential's value was set for other settings, so it is suspended, or withheld from some hosts (a warning that does not reject the change)", "Run `ztctl credential set` after the change, or undo the change."},
		{CodeConnectionsEnd, "The change replaces listeners, whose open connections end after the drain time (a warning that does not reject the change)", "Reconnect long-lived clients before the time in the message."},
	}},
}

// noHint is the hint of a problem that the default hint of its code does not fit, and for which no fix is known.
const noHint = "-"

// chooseHint returns the hint to print for a problem. An empty hint selects the default hint for the code.
func chooseHint(code, hint string) string {
	if hint == noHint {
		return ""
	}
	return cmp.Or(hint, hintOf(code))
}

// DescribeCode returns the meaning of a problem code such as "ZT1102", its general fix, and the URL of the manual's page
// with the relevant rules. All three are empty if the code does not exist.
func DescribeCode(code string) (meaning, fix, url string) {
	for _, g := range codeGroups {
		for _, c := range g.Codes {
			if c.Code == code {
				return c.Title, c.Hint, g.Manual
			}
		}
	}
	return "", "", ""
}

// hintOf returns the default hint for a code.
func hintOf(code string) string {
	_, fix, _ := DescribeCode(code)
	return fix
}
