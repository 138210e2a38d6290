package xds

import "time"

// BootstrapConfig describes the bootstrap configuration of one proxy. All paths refer to the file system that
// Envoy sees. This package does not open them.
type BootstrapConfig struct {
	TrustDomain string   `yaml:"trustDomain"` // the mesh's trust domain; the control plane's trust domain is this name with the prefix "control."
	Workload    string   `yaml:"workload"`    // for example "shop/web"; used as node.cluster, which is only informational
	Instance    Instance `yaml:"instance"`
	AdminSocket string   `yaml:"adminSocket"` // path of Envoy's admin Unix socket, created with mode 0600

	// AgentSocket and RelaySocket are the paths of the agent's Unix sockets. They are used when
	// Instance.Secrets is FromAgent. AgentSocket serves SVIDSecret over delta SDS. RelaySocket accepts
	// plaintext connections and forwards all RPCs to a server.
	AgentSocket string `yaml:"agentSocket"`
	RelaySocket string `yaml:"relaySocket"`

	// TerminateSocket is the path of a Unix socket on which Envoy accepts requests to reset its connections (see
	// TerminateLine and TerminateStalled). Envoy creates the socket with mode 0600. The path may be empty, and must be
	// empty unless Envoy runs on Linux.
	TerminateSocket string `yaml:"terminateSocket,omitempty"`

	// PortalSocket is the path of the Unix socket on which the agent of a gateway serves the login pages over HTTP/1.1.
	// A gateway needs it if Instance.ServesEdge is true. Other proxies do not use it.
	PortalSocket string `yaml:"portalSocket,omitempty"`

	// Servers lists the node address ("host:port") of every server. It is used when Instance.Secrets is
	// FromADS. The proxy prefers the first NearServers entries as long as at least one of those servers
	// responds.
	Servers     []string `yaml:"servers"`
	NearServers int      `yaml:"near"`
	// NodeDir is the directory that contains NodeFile and ControlBundleFile. It is used when Instance.Secrets
	// is FromADS. Use File to render both files. Envoy watches the directory, so update a file by renaming
	// its replacement into the directory.
	NodeDir string `yaml:"nodeDir"`

	// SPIRESocket is the path of the SPIRE agent's Unix socket, or empty if the host has no SPIRE agent.
	SPIRESocket string `yaml:"spireSocket"`

	// If BindAddress is true, the proxy connects to the control plane and to peers from the instance's
	// address. Servers and peers then see the correct source address even if the host has several addresses.
	BindAddress bool `yaml:"bindAddress"`
	// PublicRoots is the path of a PEM file of root certificates. The proxy uses these roots for any external
	// server that has no CA of its own configured. If the path is empty, Envoy rejects the clusters of such
	// servers.
	PublicRoots string `yaml:"publicRoots"`
	// MaxConnections limits downstream connections; 0 means DefaultMaxConnections.
	MaxConnections int64 `yaml:"maxConnections"`
	// MaxHeap limits Envoy's heap, in bytes; 0 means no limit. As the heap nears the limit, Envoy resets the streams that
	// buffer the most data, and finally rejects new connections and requests.
	MaxHeap uint64 `yaml:"maxHeap,omitempty"`
	// FlushInterval replaces the constant FlushInterval if it is positive. It is meant for tests.
	FlushInterval time.Duration `yaml:"flushInterval,omitempty"`
	// If FlushOnAdmin is true, the proxy has no flush timer. It sends its traffic counts whenever a client of the admin
	// interface reads statistics, which the agent must then do every FlushInterval.
	FlushOnAdmin bool `yaml:"flushOnAdmin,omitempty"`
}

// Names of the files in BootstrapConfig.NodeDir.
const (
	NodeFile          = "node.json"
	ControlBundleFile = "control-bundle.json"
)
