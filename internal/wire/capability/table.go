package capability

// A Set holds the capabilities of one proxy and its agent. The public type xds.Features has these fields, so they must
// never be removed or renamed.
type Set struct {
	// CutsSilent is true if the agent can terminate the TCP connections of silent clients, which send no data. When a
	// silent client loses access, Envoy's gate filter cannot terminate the connection, because the filter runs only when
	// data arrives.
	CutsSilent bool `yaml:"cutsSilent,omitempty"`
	// InternalListeners is true if the bootstrap allows internal listeners.
	InternalListeners bool `yaml:"internalListeners,omitempty"`
	// Intercepts is true if the agent redirects the host's connections through the proxy.
	Intercepts bool `yaml:"intercepts,omitempty"`
	// SPIRE is true if the proxy can reach a SPIRE agent through the static cluster xds.SPIRECluster.
	SPIRE bool `yaml:"spire,omitempty"`
	// Pod is true if the proxy runs in a pod, where static nftables rules redirect all connections to xds.PodOutboundPort
	// and xds.PodInboundPort.
	Pod bool `yaml:"pod,omitempty"`
	// Transparent is true if the agent supports routing by address. Other proxies keep the listeners of earlier releases,
	// which match their agents' interception rules.
	Transparent bool `yaml:"transparent,omitempty"`
	// CallerAddress is true if the interception rules can show a caller's address to the application.
	CallerAddress bool `yaml:"callerAddress,omitempty"`
	// CountsTraffic is true if the bootstrap has the statistics sink that reports traffic counts.
	CountsTraffic bool `yaml:"countsTraffic,omitempty"`
	// SortsEgress is true if the agent supports intercepted calls to external services by their real names.
	SortsEgress bool `yaml:"sortsEgress,omitempty"`
	// HoldsCredentials is true if the agent serves the values of credentials.
	HoldsCredentials bool `yaml:"holdsCredentials,omitempty"`
	// HoldsCertificates is true if the credentials that the agent serves include client certificates.
	HoldsCertificates bool `yaml:"holdsCertificates,omitempty"`
	// ReplacesTokens is true if the agent replaces the OAuth access tokens that an external server rejects.
	ReplacesTokens bool `yaml:"replacesTokens,omitempty"`
	// ReportsSenders is true if the agent reports how the calls that leave the mesh start (see xds.Outgoing.SentFirst and
	// xds.FailureNoData).
	ReportsSenders bool `yaml:"reportsSenders,omitempty"`
	// ServesEdge is true if the agent serves the login pages behind xds.PortalCluster, and holds the leases of open
	// streams.
	ServesEdge bool `yaml:"servesEdge,omitempty"`
	// SocketLoadBalancing is true if the pod's network plugin replaces ClusterIPs with pod addresses before the proxy sees
	// a connection. The servers only report this property.
	SocketLoadBalancing bool `yaml:"socketLoadBalancing,omitempty"`
	// OnDemand is true if the agent withholds marked clusters until Envoy asks for them; see xds.ReadOnDemand.
	OnDemand bool `yaml:"onDemand,omitempty"`
	// IsolatesStreams is true if the proxy's listeners get connection windows that stalled streams cannot fill.
	IsolatesStreams bool `yaml:"isolatesStreams,omitempty"`
	// LeasesResponses is true if the agent holds a lease for any long response, and the bootstrap has
	// xds.DelayedLeaseCluster.
	LeasesResponses bool `yaml:"leasesResponses,omitempty"`
	// RecordsPeople is true if the agent counts the requests of people at a gateway (see xds.ReadPersonRequest).
	RecordsPeople bool `yaml:"recordsPeople,omitempty"`
	// ReachesTargets is true if the agent reports the server of each stream to an xds.Target, so that the stream ends when
	// the gateway may no longer connect there. Such an agent also confirms the in-place updates of the listeners for
	// wildcards and addresses.
	ReachesTargets bool `yaml:"reachesTargets,omitempty"`
	// ChecksListening is true if the agent reports whether the applications are listening (see xds.NotListeningHeader),
	// and ends the connections to lost hosts.
	ChecksListening bool `yaml:"checksListening,omitempty"`
	// PortRanges is true if the agent intercepts the calls to xds.Egress.PortRanges. The servers only report this
	// property.
	PortRanges bool `yaml:"portRanges,omitempty"`
	// DualStack is true if a pod's proxy can deliver the calls that arrive at the pod's address in the other IP family.
	DualStack bool `yaml:"dualStack,omitempty"`
	// CrossesNetworks is true if the bootstrap has the listener for xds.BootstrapConfig.ChecksSocket, so that the proxy
	// can call through network gateways.
	CrossesNetworks bool `yaml:"crossesNetworks,omitempty"`
	// TerminatesTLS is true if the agent can be the instance's CA (see xds.InstanceCA), and has a directory for the trust
	// bundles.
	TerminatesTLS bool `yaml:"terminatesTLS,omitempty"`
	// OptimizesEdge is true if the proxy gets the cheaper configuration for the requests that pass an edge gateway.
	OptimizesEdge bool `yaml:"optimizesEdge,omitempty"`
	// OutlastsPauses is true if the proxy's listeners wait for a client whose machine is paused.
	OutlastsPauses bool `yaml:"outlastsPauses,omitempty"`
	// HalfClosesTunnels is true if the proxy's listeners pass on the half-close of a client that has sent CONNECT.
	HalfClosesTunnels bool `yaml:"halfClosesTunnels,omitempty"`
	// KeepsAbsoluteURLs is true if the proxy's listeners note which intercepted requests have an absolute URL.
	KeepsAbsoluteURLs bool `yaml:"keepsAbsoluteURLs,omitempty"`
	// SmallBuffers is true if the proxy has smaller HTTP/2 windows and TCP buffers for the traffic with other proxies.
	SmallBuffers bool `yaml:"smallBuffers,omitempty"`
	// BlocksInstances is true if the agent ends the connections of a single blocked instance, and the proxy's server-first
	// ports can deny one.
	BlocksInstances bool `yaml:"blocksInstances,omitempty"`
	// LeasesRequests is true if the agent holds leases for uploads, waiting requests and requests to external services, and
	// ends the connections to the servers that an external service has lost.
	LeasesRequests bool `yaml:"leasesRequests,omitempty"`
	// CountsAnswers is true if the proxy counts whether calls get a complete answer.
	CountsAnswers bool `yaml:"countsAnswers,omitempty"`
	// RecordsRefusals is true if the proxy also records the refusals that do not come from its policy.
	RecordsRefusals bool `yaml:"recordsRefusals,omitempty"`
}

// Table has one row for each field of Set, oldest first.
var Table = []Capability{
	{
		Key: "cuts_silent", Field: func(s *Set) *bool { return &s.CutsSilent },
		Since: Release5dc71841, On: Agents, When: ByDefault, InStatus: true,
		Without: "keep the TCP connection of a silent client that has lost access until maxConnectionAge",
	},
	{
		Key: "internal_listeners", Field: func(s *Set) *bool { return &s.InternalListeners },
		Since: Release5dc71841, On: Agents | Agentless,
		Without: "cannot use a forward proxy, or anything else that needs an internal listener",
	},
	{
		Key: "intercepts", Field: func(s *Set) *bool { return &s.Intercepts },
		Since: Release5dc71841, On: Intercepting, InStatus: true,
		Without: "receive only the calls that applications send to the proxy's own ports",
	},
	{
		Key: "spire", Field: func(s *Set) *bool { return &s.SPIRE },
		Since: Release5dc71841, On: Agents | Agentless, When: Optional, InStatus: true,
		Without: "use certificates issued by ztmesh instead of SPIRE",
	},
	{
		Key: "pod", Field: func(s *Set) *bool { return &s.Pod },
		Since: Release5dc71841, On: Sidecar,
		Without: "get the listeners of a VM",
	},
	{
		Key: "transparent", Field: func(s *Set) *bool { return &s.Transparent },
		Since: Release624cc9fd, On: Agents, InStatus: true,
		Without: "route calls by name, and their applications see callers as 127.0.0.1",
	},
	{
		Key: "caller_address", Field: func(s *Set) *bool { return &s.CallerAddress },
		Since: Release624cc9fd, On: Intercepting | Sidecar, When: ByDefault, InStatus: true,
		Without: "cannot show a caller's address to their applications",
	},
	{
		Key: "counts_traffic", Field: func(s *Set) *bool { return &s.CountsTraffic },
		Since: Release624cc9fd, On: Agents | Agentless,
		Without: "report no traffic counts",
	},
	{
		Key: "sorts_egress", Field: func(s *Set) *bool { return &s.SortsEgress },
		Since: Release624cc9fd, On: Agents,
		Without: "cannot route intercepted calls to external services by their real names",
	},
	{
		Key: "holds_credentials", Field: func(s *Set) *bool { return &s.HoldsCredentials },
		Since: Release624cc9fd, On: Agents,
		Without: "get no values of credentials from an agent",
	},
	{
		Key: "serves_edge", Field: func(s *Set) *bool { return &s.ServesEdge },
		Since: Release624cc9fd, On: Agents,
		Without: "serve no logins, and hold no leases of open streams",
	},
	{
		Key: "socket_load_balancing", Field: func(s *Set) *bool { return &s.SocketLoadBalancing },
		Since: Release624cc9fd, On: Sidecar, When: Optional, InStatus: true,
		Without: "see the ClusterIPs that their applications dial",
	},
	{
		Key: "on_demand", Field: func(s *Set) *bool { return &s.OnDemand },
		Since: Release624cc9fd, On: Agents, When: ByDefault,
		Without: "load the clusters of all destinations in advance",
	},
	{
		Key: "isolates_streams", Field: func(s *Set) *bool { return &s.IsolatesStreams },
		Since: ReleaseC678d4a8, On: Agents | Agentless,
		Without: "keep connection windows that stalled streams can fill, and carry no WebSockets as egress gateways",
	},
	{
		Key: "leases_responses", Field: func(s *Set) *bool { return &s.LeasesResponses },
		Since: ReleaseC678d4a8, On: Agents, Requires: []string{"serves_edge", "internal_listeners"},
		Without: "cannot end every open stream and long response",
	},
	{
		Key: "holds_certificates", Field: func(s *Set) *bool { return &s.HoldsCertificates },
		Since: ReleaseC678d4a8, On: Agents, Requires: []string{"holds_credentials"},
		Without: "get no client certificates from an agent",
	},
	{
		Key: "replaces_tokens", Field: func(s *Set) *bool { return &s.ReplacesTokens },
		Since: ReleaseC678d4a8, On: Agents,
		Without: "keep using an OAuth access token that an external server rejects",
	},
	{
		Key: "checks_listening", Field: func(s *Set) *bool { return &s.ChecksListening },
		Since: ReleaseC678d4a8, On: Agents,
		Without: "pass health checks while their applications are not listening",
	},
	{
		Key: "records_people", Field: func(s *Set) *bool { return &s.RecordsPeople },
		Since: ReleaseC678d4a8, On: Agents,
		Without: "do not report the requests of people",
	},
	{
		Key: "optimizes_edge", Field: func(s *Set) *bool { return &s.OptimizesEdge },
		Since: ReleaseC678d4a8, On: Agents, Requires: []string{"records_people", "serves_edge"},
		Without: "spend more CPU time on the requests that pass an edge gateway",
	},
	{
		Key: "reaches_targets", Field: func(s *Set) *bool { return &s.ReachesTargets },
		Since: ReleaseC678d4a8, On: Agents, Requires: []string{"leases_responses", "counts_traffic"},
		Without: "deny all access to external services",
	},
	{
		Key: "reports_senders", Field: func(s *Set) *bool { return &s.ReportsSenders },
		Since: ReleaseC678d4a8, On: Agents,
		Without: "do not report which side of an outgoing connection sends first",
	},
	{
		Key: "port_ranges", Field: func(s *Set) *bool { return &s.PortRanges },
		Since: ReleaseC678d4a8, On: Agents, InStatus: true,
		Without: "may treat calls to port ranges like calls to an undeclared destination",
	},
	{
		Key: "dual_stack", Field: func(s *Set) *bool { return &s.DualStack },
		Since: ReleaseC678d4a8, On: Sidecar,
		Without: "cannot deliver the calls that arrive at a pod's address in the other IP family",
	},
	{
		Key: "crosses_networks", Field: func(s *Set) *bool { return &s.CrossesNetworks },
		Since: ReleaseC678d4a8, On: Agents | Agentless, Requires: []string{"internal_listeners", "counts_traffic"}, InStatus: true,
		Without: "cannot call through network gateways",
	},
	{
		Key: "terminates_tls", Field: func(s *Set) *bool { return &s.TerminatesTLS },
		Since: ReleaseC678d4a8, On: Agents, When: ByDefault, Requires: []string{"internal_listeners", "sorts_egress"}, InStatus: true,
		Without: "have no CA and cannot terminate TLS",
	},
	{
		Key: "outlasts_pauses", Field: func(s *Set) *bool { return &s.OutlastsPauses },
		Since: Current, On: Agents, Requires: []string{"transparent", "counts_traffic"},
		Without: "end the HTTP streams of a caller that is paused for 5 seconds",
	},
	{
		Key: "half_closes_tunnels", Field: func(s *Set) *bool { return &s.HalfClosesTunnels },
		Since: Current, On: Agents | Agentless, Requires: []string{"internal_listeners"},
		Without: "can truncate a transfer through CONNECT when either side closes",
	},
	{
		Key: "keeps_absolute_urls", Field: func(s *Set) *bool { return &s.KeepsAbsoluteURLs },
		Since: Current, On: Agents, Requires: []string{"sorts_egress"},
		Without: "shorten the absolute URL of a passed request to its path",
	},
	{
		Key: "small_buffers", Field: func(s *Set) *bool { return &s.SmallBuffers },
		Since: Current, On: Agents | Agentless,
		Without: "need up to four times as much memory for a slow transfer",
	},
	{
		Key: "blocks_instances", Field: func(s *Set) *bool { return &s.BlocksInstances },
		Since: Current, On: Agents, Requires: []string{"outlasts_pauses"},
		Without: "keep the open connections of a blocked instance",
	},
	{
		Key: "leases_requests", Field: func(s *Set) *bool { return &s.LeasesRequests },
		Since: Current, On: Agents, Requires: []string{"leases_responses", "sorts_egress"}, InStatus: true,
		Without: "cannot end every upload, waiting request and call to an external service",
	},
	{
		Key: "counts_answers", Field: func(s *Set) *bool { return &s.CountsAnswers },
		Since: Current, On: Agents, Requires: []string{"counts_traffic"},
		Without: "count a stalled response, or a TCP connection without an answer, as a success",
	},
	{
		Key: "records_refusals", Field: func(s *Set) *bool { return &s.RecordsRefusals },
		Since: Current, On: Agents | Agentless,
		Without: "record only the refusals of the policy",
	},
}
