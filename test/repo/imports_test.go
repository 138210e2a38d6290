package repo_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const module = "github.com/ztmesh/ztmesh"

// A row specifies what the packages in one directory may import. A subpackage uses its parent's row unless it
// has its own.
type row struct {
	// imports lists the rows in this module that may be imported. The packages in proto contain only data
	// types, so any package may import them and they have no row. Any package may also import internal/manual.
	imports []string
	// pure marks packages that always produce the same output for the same input. They must not use the
	// clock, random numbers, goroutines, the network or the disk.
	pure bool
	// mutex lets a pure package use sync.Mutex, and nothing else in package sync, to guard a cache that does not
	// affect its output.
	mutex bool
	// harness marks packages that run the product for tests or demos. They may import anything.
	harness bool
}

// table specifies which packages may import each other. docs/development/architecture.md describes the
// top-level packages. The rules are enforced by this test because internal directories cannot hide
// sibling packages from each other, and separate modules would require a release for every change that spans
// packages.
var table = map[string]row{
	// Helpers that several programs share.
	"internal/auditlog": {imports: []string{
		"controlplane/refusals", "identity", "internal/disk/journal", "store/state",
	}},
	"internal/benchport":          {},
	"internal/certcheck":          {pure: true},
	"internal/disk/chain":         {imports: []string{"internal/disk/files"}},
	"internal/disk/files":         {},
	"internal/disk/journal":       {imports: []string{"internal/disk/chain", "internal/disk/files"}},
	"internal/disk/keyfile":       {pure: true},
	"internal/disk/privatefile":   {imports: []string{"internal/disk/files", "internal/failpoint"}},
	"internal/disk/textfile":      {},
	"internal/failpoint":          {},
	"internal/gatewayapi":         {pure: true, imports: []string{"controlplane/policy", "controlplane/spec", "identity/names", "internal/net/hostpattern", "internal/ingress", "internal/manifest", "internal/net/http01"}},
	"internal/ingress":            {pure: true, imports: []string{"internal/net/hostpattern"}},
	"internal/manifest":           {pure: true},
	"internal/manual":             {imports: []string{"internal/version"}},
	"internal/net/bearer":         {imports: []string{"internal/disk/textfile"}},
	"internal/net/egressaddr":     {pure: true},
	"internal/net/hostaddr":       {},
	"internal/net/hostpattern":    {pure: true},
	"internal/net/http01":         {pure: true},
	"internal/net/jwtscan":        {pure: true},
	"internal/net/openid":         {imports: []string{"internal/net/retryafter", "internal/util/wait"}},
	"internal/net/protoprobe":     {},
	"internal/net/reach":          {imports: []string{"internal/wire/pinnedtext"}},
	"internal/net/retryafter":     {},
	"internal/net/tunnelconn":     {},
	"internal/net/webclient":      {imports: []string{"internal/net/egressaddr"}},
	"internal/net/wellknown":      {pure: true},
	"internal/people":             {imports: []string{"internal/util/phrase"}},
	"internal/preflight":          {imports: []string{"internal/util/phrase"}},
	"internal/secret":             {},
	"internal/unchecked":          {pure: true, imports: []string{"controlplane/spec"}},
	"internal/util/broadcast":     {},
	"internal/util/fair":          {},
	"internal/util/parallel":      {},
	"internal/util/phrase":        {pure: true},
	"internal/util/radix":         {pure: true},
	"internal/util/toolmark":      {pure: true},
	"internal/util/typo":          {pure: true},
	"internal/util/wait":          {},
	"internal/version":            {},
	"internal/warnscope":          {pure: true},
	"internal/wire/answers":       {pure: true},
	"internal/wire/capability":    {pure: true},
	"internal/wire/heaplimit":     {pure: true},
	"internal/wire/envoylog":      {},
	"internal/wire/errinfo":       {imports: []string{"internal/wire/pinnedtext"}},
	"internal/wire/instanceblock": {pure: true},
	"internal/wire/ipv4only":      {pure: true},
	"internal/wire/leasecall":     {pure: true, imports: []string{"internal/wire/logintoken"}},
	"internal/wire/logintoken":    {pure: true},
	"internal/wire/nodeheader":    {},
	"internal/wire/noderelay":     {},
	"internal/wire/opencalls":     {pure: true, imports: []string{"identity/names", "internal/net/egressaddr"}},
	"internal/wire/pagestyle":     {pure: true},
	"internal/wire/pinnedtext":    {pure: true},
	"internal/wire/reason":        {pure: true},
	"internal/wire/recentcalls":   {pure: true},
	"internal/wire/standbyend":    {pure: true},
	"internal/wire/statsflush":    {pure: true},
	"internal/wire/trafficstats":  {imports: []string{"internal/wire/answers", "internal/wire/recentcalls", "xds", "internal/wire/reason"}},
	"internal/wire/trustfiles":    {pure: true},
	"internal/wire/valuebinding":  {pure: true},
	"internal/wire/formername":    {},
	"internal/wire/xdswire":       {imports: []string{"xds"}},

	// Three foundations: identities, replicated state and Envoy configuration.
	"identity": {imports: []string{
		"internal/wire/instanceblock",
		"identity/atrest", "identity/names", "internal/certcheck", "internal/disk/files", "internal/disk/journal",
		"internal/disk/privatefile", "internal/disk/textfile", "internal/failpoint", "internal/secret", "internal/util/wait",
	}},
	"identity/atrest": {imports: []string{
		"internal/disk/keyfile", "internal/disk/privatefile", "internal/disk/textfile", "internal/secret",
	}},
	"identity/names": {pure: true},
	"store": {imports: []string{
		"internal/disk/files", "internal/failpoint", "store/audit", "store/disk", "store/state",
	}},
	"store/audit": {imports: []string{"internal/disk/chain", "internal/disk/files", "store/state"}},
	"store/disk":  {imports: []string{"internal/disk/files", "internal/failpoint"}},
	"store/state": {pure: true, imports: []string{"internal/util/radix", "internal/wire/pinnedtext"}},
	"xds": {pure: true, mutex: true, imports: []string{
		"internal/wire/instanceblock",
		"internal/wire/valuebinding",
		"identity/names", "internal/net/egressaddr", "internal/net/wellknown", "internal/wire/heaplimit", "internal/wire/statsflush",
		"internal/wire/leasecall", "internal/wire/logintoken", "internal/wire/opencalls", "internal/wire/pagestyle",
		"internal/net/hostpattern", "internal/wire/answers", "internal/wire/capability", "internal/wire/ipv4only", "internal/wire/reason", "internal/net/http01",
	}},
	"xds/serve": {imports: []string{"internal/util/wait", "internal/wire/formername", "internal/wire/ipv4only", "internal/wire/xdswire", "xds"}},

	// The server, the policy language and the analysis tools. controlplane/README.md groups them.
	"controlplane": {imports: []string{
		"controlplane/internal/marks",
		"controlplane/admission", "controlplane/api", "controlplane/apierr", "controlplane/apply", "controlplane/cluster",
		"controlplane/datadir", "controlplane/decisions", "controlplane/federation", "controlplane/fetch",
		"controlplane/internal/acme", "controlplane/internal/ca", "controlplane/internal/claims",
		"controlplane/internal/credentials", "controlplane/internal/locate", "controlplane/internal/logins",
		"controlplane/internal/meter", "controlplane/internal/sources", "controlplane/internal/vault", "controlplane/jwtkeys",
		"controlplane/internal/catchup", "controlplane/internal/proxystatus", "controlplane/internal/splits",
		"controlplane/keys", "controlplane/kubernetes", "controlplane/policy", "controlplane/proxies",
		"controlplane/reconcile", "controlplane/records", "controlplane/recovery", "controlplane/refusals",
		"controlplane/resolve", "controlplane/spec", "controlplane/spire", "controlplane/tokens", "controlplane/upstream",
		"controlplane/view", "identity", "identity/atrest", "internal/benchport", "internal/disk/files",
		"internal/disk/journal", "internal/disk/privatefile", "internal/failpoint", "internal/net/bearer",
		"internal/net/reach", "internal/version", "store", "store/state", "xds", "xds/serve",
	}},
	"controlplane/admission": {imports: []string{"controlplane/apierr", "identity", "internal/util/wait", "internal/wire/envoylog", "internal/wire/pinnedtext", "xds"}},
	"controlplane/api": {imports: []string{
		"internal/wire/trafficstats", "internal/wire/instanceblock", "controlplane/internal/marks", "internal/wire/capability",
		"controlplane/internal/acme", "controlplane/internal/networks", "controlplane/internal/personquery", "internal/wire/noderelay",
		"controlplane/admission", "controlplane/apierr", "controlplane/apply", "controlplane/attest", "controlplane/budget",
		"controlplane/decisions", "controlplane/internal/catchup", "controlplane/internal/splits", "controlplane/internal/warnings",
		"controlplane/federation", "controlplane/fetch", "controlplane/internal/claims", "controlplane/internal/credentials",
		"controlplane/internal/leases", "controlplane/internal/logins", "controlplane/internal/meter",
		"controlplane/internal/rootrotation", "controlplane/internal/sockets", "controlplane/policy", "controlplane/refusals",
		"controlplane/spec", "controlplane/tokens", "controlplane/view", "controlplane/why", "identity", "internal/auditlog",
		"internal/disk/journal", "internal/failpoint", "internal/people", "internal/util/phrase", "internal/util/wait",
		"internal/util/typo", "internal/wire/errinfo", "internal/wire/logintoken", "internal/wire/nodeheader", "internal/wire/pinnedtext", "internal/wire/recentcalls", "store/state", "xds",
		"internal/wire/leasecall", "internal/wire/reason",
		"internal/warnscope",
	}},
	"controlplane/apierr": {imports: []string{"controlplane/spec", "internal/wire/errinfo", "store/state"}},
	"controlplane/apply": {imports: []string{
		"controlplane/internal/drains", "internal/net/egressaddr", "internal/wire/listenerdrain",
		"controlplane/internal/networks", "controlplane/internal/splits",
		"internal/wire/valuebinding",
		"controlplane/apierr", "controlplane/compile", "controlplane/internal/credentials", "controlplane/internal/quota",
		"controlplane/internal/mergehint", "controlplane/policy", "controlplane/spec", "controlplane/view", "internal/failpoint", "internal/people",
		"internal/util/parallel", "internal/util/phrase", "store/state", "xds", "internal/wire/capability",
	}},
	"controlplane/attest": {imports: []string{
		"controlplane/policy", "controlplane/spec", "controlplane/tokens", "controlplane/view", "identity", "store/state",
	}},
	"controlplane/budget":           {pure: true, imports: []string{"controlplane/spec"}},
	"controlplane/internal/catchup": {imports: []string{"controlplane/apierr", "internal/util/wait"}},
	"controlplane/cluster": {imports: []string{
		"controlplane/apierr", "controlplane/datadir", "controlplane/internal/locate", "internal/net/reach",
		"internal/util/broadcast", "internal/util/wait", "store", "store/state",
	}},
	"controlplane/compile": {pure: true, imports: []string{
		"internal/wire/instanceblock",
		"controlplane/policy", "controlplane/spec", "internal/net/egressaddr", "xds",
	}},
	"controlplane/datadir": {imports: []string{
		"controlplane/upstream", "identity", "identity/atrest", "internal/disk/files", "internal/disk/privatefile",
		"internal/failpoint", "store", "store/state",
	}},
	"controlplane/decisions": {imports: []string{"controlplane/policy", "controlplane/spec", "internal/people", "internal/wire/logintoken", "internal/wire/nodeheader", "xds", "internal/wire/reason"}},
	"controlplane/internal/personquery": {imports: []string{
		"controlplane/internal/logins", "controlplane/policy", "controlplane/records", "controlplane/spec", "internal/people",
		"internal/wire/reason",
	}},
	"controlplane/explain": {pure: true, imports: []string{"controlplane/policy", "controlplane/spec", "internal/wire/reason"}},
	"controlplane/federation": {imports: []string{
		"controlplane/fetch", "controlplane/policy", "controlplane/view", "internal/certcheck", "internal/util/wait",
		"store/state",
	}},
	"controlplane/fetch": {imports: []string{"controlplane/policy", "internal/net/webclient"}},
	"controlplane/findings": {pure: true, imports: []string{
		"controlplane/internal/sockets", "controlplane/learn", "controlplane/policy", "controlplane/spec",
		"internal/util/phrase", "internal/wire/pinnedtext",
	}},
	"controlplane/importer": {pure: true, imports: []string{
		"controlplane/spec", "identity/names", "internal/manifest", "internal/net/wellknown", "internal/util/phrase", "internal/util/typo",
	}},
	"controlplane/internal/acme": {imports: []string{
		"controlplane/fetch", "controlplane/internal/calimits", "controlplane/internal/credentials", "controlplane/policy", "controlplane/spec",
		"controlplane/view", "internal/certcheck", "internal/net/retryafter", "internal/util/phrase", "internal/util/wait", "internal/wire/pinnedtext", "store/state",
	}},
	"controlplane/internal/calimits": {pure: true},
	"controlplane/internal/ca": {imports: []string{
		"controlplane/apierr", "controlplane/cluster", "controlplane/datadir", "controlplane/jwtkeys", "controlplane/upstream",
		"identity", "identity/atrest", "internal/wire/errinfo", "store/state",
	}},
	"controlplane/internal/claims": {imports: []string{"internal/util/broadcast", "internal/wire/errinfo", "internal/wire/nodeheader"}},
	"controlplane/internal/credentials": {imports: []string{
		"internal/wire/valuebinding", "internal/net/hostpattern",
		"controlplane/apierr", "controlplane/policy", "controlplane/spec", "controlplane/view", "identity/atrest",
		"internal/certcheck", "internal/disk/textfile", "internal/util/broadcast", "internal/util/phrase", "store/state",
	}},
	"controlplane/internal/inject": {imports: []string{
		"agent/pod", "controlplane/attest", "controlplane/spec", "identity", "internal/wire/trustfiles", "store/state",
	}},
	"controlplane/internal/leases": {imports: []string{
		"controlplane/internal/networks", "internal/wire/listenerdrain",
		"controlplane/apierr", "controlplane/internal/logins", "controlplane/policy", "controlplane/spec",
		"controlplane/tokens", "controlplane/view", "internal/wire/leasecall", "internal/wire/logintoken", "store/state", "xds",
	}},
	"controlplane/internal/locate": {imports: []string{"controlplane/datadir", "identity", "internal/net/reach"}},
	"controlplane/internal/logins": {imports: []string{
		"controlplane/compile", "controlplane/internal/credentials", "controlplane/internal/oidcclient", "controlplane/policy",
		"controlplane/spec", "controlplane/tokens", "controlplane/view", "internal/disk/privatefile", "internal/people",
		"internal/secret", "internal/util/broadcast", "internal/util/fair", "internal/util/phrase", "internal/util/wait",
		"internal/wire/logintoken", "store/state", "xds",
		"internal/net/hostpattern", "internal/wire/pinnedtext", "internal/wire/reason",
	}},
	"controlplane/internal/mdd":       {pure: true},
	"controlplane/internal/mergehint": {pure: true, imports: []string{"controlplane/spec"}},
	"controlplane/internal/meter": {imports: []string{
		"controlplane/policy", "controlplane/spec", "identity/atrest", "internal/disk/files", "internal/net/bearer",
		"internal/util/phrase", "internal/util/wait", "internal/wire/trafficstats", "xds", "internal/wire/reason",
	}},
	"controlplane/internal/oidcclient": {imports: []string{
		"internal/net/retryafter", "internal/secret", "internal/util/phrase", "internal/util/wait",
	}},
	"controlplane/internal/pathparam":  {pure: true},
	"controlplane/internal/quota":      {pure: true, imports: []string{"controlplane/spec", "store/state", "xds"}},
	"controlplane/internal/reported":   {pure: true, imports: []string{"internal/wire/capability"}},
	"controlplane/internal/routemerge": {pure: true},
	"controlplane/internal/sockets":    {pure: true, imports: []string{"controlplane/policy"}},
	"controlplane/internal/sources": {imports: []string{
		"controlplane/internal/credentials",
		"controlplane/internal/vault", "controlplane/policy", "controlplane/spec", "controlplane/view", "internal/util/wait",
		"store/state",
	}},
	"controlplane/internal/vault": {imports: []string{"internal/disk/privatefile", "internal/net/retryafter", "internal/util/wait"}},
	"controlplane/jwtkeys":        {imports: []string{"controlplane/datadir", "identity", "store/state"}},
	"controlplane/keys": {imports: []string{
		"controlplane/cluster", "controlplane/datadir", "controlplane/internal/credentials", "identity", "identity/atrest",
		"internal/disk/files", "internal/failpoint", "internal/util/wait", "store", "store/state",
	}},
	"controlplane/internal/networks": {pure: true, imports: []string{
		"controlplane/policy", "controlplane/spec", "internal/util/phrase", "store/state", "xds",
	}},
	"controlplane/internal/rootrotation": {pure: true, imports: []string{"controlplane/view", "identity", "store/state"}},
	"controlplane/internal/proxystatus":  {},
	"controlplane/internal/splits":       {pure: true, imports: []string{"controlplane/policy", "controlplane/spec", "internal/util/phrase", "store/state"}},
	"controlplane/internal/warnings": {imports: []string{
		"controlplane/internal/claims", "controlplane/internal/credentials", "controlplane/internal/logins", "controlplane/internal/networks",
		"controlplane/internal/quota", "controlplane/internal/rootrotation", "controlplane/internal/splits", "controlplane/policy",
		"controlplane/spec", "controlplane/view", "controlplane/why", "identity", "internal/certcheck", "internal/manual",
		"internal/net/hostpattern", "internal/preflight", "internal/util/phrase", "store/state", "controlplane/internal/reported",
		"internal/warnscope",
	}},
	"controlplane/kubernetes": {imports: []string{
		"controlplane/internal/credentials", "controlplane/internal/inject", "internal/gatewayapi", "internal/unchecked",
		"agent/pod", "controlplane/apierr", "controlplane/attest", "controlplane/compile", "controlplane/internal/quota",
		"controlplane/policy", "controlplane/spec", "controlplane/view", "identity", "identity/names", "internal/util/broadcast",
		"internal/util/phrase", "internal/util/wait", "store/state", "internal/net/http01",
	}},
	"controlplane/learn": {pure: true, imports: []string{
		"controlplane/policy", "controlplane/spec", "controlplane/traffic", "identity/names", "internal/net/wellknown",
		"internal/util/phrase", "internal/util/toolmark", "internal/wire/pinnedtext", "internal/wire/reason",
	}},
	"controlplane/plan": {pure: true, imports: []string{
		"controlplane/internal/mergehint", "controlplane/policy", "controlplane/spec", "internal/util/phrase",
		"internal/net/hostpattern", "internal/wire/reason", "controlplane/internal/drains", "internal/wire/capability",
	}},
	"internal/wire/listenerdrain": {pure: true},
	"controlplane/internal/drains": {pure: true, imports: []string{
		"controlplane/compile", "controlplane/policy", "controlplane/spec", "internal/util/phrase", "internal/wire/capability",
		"internal/wire/listenerdrain", "xds",
	}},
	"controlplane/policy": {pure: true, imports: []string{
		"internal/wire/valuebinding",
		"controlplane/internal/pathparam",
		"controlplane/internal/calimits", "controlplane/internal/mdd", "controlplane/internal/routemerge", "controlplane/spec", "identity/names", "internal/certcheck", "internal/net/egressaddr",
		"internal/net/jwtscan", "internal/net/wellknown", "internal/util/phrase", "internal/util/radix", "internal/wire/logintoken",
		"internal/net/hostpattern", "internal/util/typo", "internal/ingress", "internal/wire/reason", "internal/net/http01",
	}},
	"controlplane/proxies": {imports: []string{
		"controlplane/apierr",
		"controlplane/cluster", "controlplane/decisions", "controlplane/internal/claims", "controlplane/policy", "controlplane/records",
		"controlplane/spec", "internal/util/broadcast", "internal/util/wait", "store", "store/state", "xds", "xds/serve",
		"controlplane/internal/reported", "controlplane/datadir", "controlplane/internal/standby", "controlplane/view", "internal/wire/capability",
	}},
	"controlplane/internal/marks": {imports: []string{"controlplane/datadir", "store/state"}},
	"controlplane/internal/standby": {imports: []string{
		"controlplane/internal/networks", "controlplane/policy", "controlplane/spec", "controlplane/view", "internal/wire/standbyend", "store/state",
	}},
	"controlplane/reconcile": {imports: []string{
		"internal/wire/instanceblock",
		"controlplane/internal/networks", "controlplane/internal/proxystatus", "controlplane/internal/quota", "controlplane/internal/splits",
		"internal/wire/valuebinding",
		"controlplane/compile", "controlplane/internal/credentials", "controlplane/policy", "controlplane/resolve",
		"controlplane/spec", "controlplane/view", "identity", "internal/util/parallel", "internal/wire/formername", "store/state", "xds", "xds/serve",
	}},
	"controlplane/records": {imports: []string{"identity/atrest", "internal/disk/files", "internal/people", "internal/util/wait", "internal/wire/reason"}},
	"controlplane/recovery": {imports: []string{
		"controlplane/datadir", "controlplane/upstream", "identity", "identity/atrest", "internal/disk/privatefile",
		"internal/disk/keyfile", "internal/disk/textfile", "internal/failpoint", "internal/util/wait", "store", "store/state",
	}},
	"controlplane/refusals": {imports: []string{"internal/disk/journal"}},
	"controlplane/resolve":  {imports: []string{"controlplane/spec", "internal/net/egressaddr", "xds"}},
	"controlplane/spec": {pure: true, imports: []string{
		"internal/wire/valuebinding",
		"controlplane/internal/pathparam",
		"controlplane/internal/routemerge", "identity/names", "internal/certcheck", "internal/net/egressaddr", "internal/net/wellknown", "internal/util/phrase",
		"internal/util/typo", "internal/wire/logintoken",
		"internal/net/hostpattern", "internal/ingress", "internal/wire/pinnedtext", "internal/net/http01",
	}},
	"controlplane/spire": {imports: []string{
		"controlplane/policy", "controlplane/spec", "controlplane/view", "internal/certcheck", "internal/util/wait",
		"store/state",
	}},
	"controlplane/tokens":  {imports: []string{"controlplane/fetch", "controlplane/policy", "controlplane/spec", "internal/net/retryafter"}},
	"controlplane/traffic": {pure: true, imports: []string{"controlplane/policy", "controlplane/spec", "internal/wire/reason"}},
	"controlplane/upstream": {imports: []string{
		"controlplane/internal/vault", "identity", "internal/certcheck", "internal/disk/privatefile",
	}},
	"controlplane/view": {imports: []string{
		"controlplane/internal/networks", "internal/util/parallel", "xds",
		"controlplane/compile", "controlplane/internal/quota", "controlplane/policy", "controlplane/spec",
		"internal/certcheck", "internal/util/parallel", "internal/util/radix", "store/state", "xds",
	}},
	"controlplane/why": {pure: true, imports: []string{
		"internal/wire/trafficstats", "controlplane/internal/networks",
		"controlplane/compile", "controlplane/policy", "controlplane/spec", "internal/util/phrase", "internal/util/typo",
		"internal/net/hostpattern", "internal/net/protoprobe", "internal/wire/recentcalls", "internal/wire/trustfiles", "xds",
		"controlplane/internal/reported", "internal/wire/pinnedtext", "internal/wire/reason", "internal/wire/standbyend",
	}},

	// The agent and the client library.
	"agent": {imports: []string{
		"internal/wire/instanceblock",
		"internal/wire/noderelay", "internal/wire/listenerdrain", "internal/wire/leasecall", "internal/wire/opencalls",
		"agent/internal/activity", "agent/internal/apphealth", "agent/internal/direct", "agent/internal/kubelet", "agent/internal/parent", "internal/wire/recentcalls",
		"agent/intercept", "agent/internal/connections", "agent/internal/datadir", "agent/internal/envoyproc",
		"agent/internal/hostdns", "agent/internal/hostnet", "agent/names", "agent/nodeclient", "agent/pod", "agent/relay", "agent/workloadapi",
		"identity", "identity/names", "internal/disk/files", "internal/disk/privatefile", "internal/disk/textfile", "internal/failpoint",
		"internal/net/bearer", "internal/net/egressaddr", "internal/net/jwtscan", "internal/net/reach", "internal/net/retryafter",
		"internal/net/webclient", "internal/preflight", "internal/util/broadcast", "internal/util/fair",
		"internal/util/phrase", "internal/util/wait", "internal/version", "internal/wire/heaplimit", "internal/wire/leasecall",
		"internal/wire/logintoken", "internal/wire/nodeheader", "internal/wire/pagestyle", "internal/wire/trafficstats", "internal/wire/trustfiles", "xds", "xds/serve",
		"internal/wire/capability", "internal/wire/errinfo", "internal/net/hostaddr",
	}},
	"agent/cni":               {imports: []string{"agent/pod", "internal/disk/privatefile"}},
	"agent/intercept":         {imports: []string{"agent/internal/parent", "agent/internal/tcptable", "identity/names", "internal/util/wait"}},
	"agent/internal/activity": {imports: []string{"internal/people", "internal/util/wait", "xds"}},
	"agent/internal/apphealth": {imports: []string{
		"internal/net/protoprobe", "internal/wire/recentcalls", "internal/wire/trafficstats",
	}},
	"agent/internal/connections": {imports: []string{
		"internal/wire/instanceblock",
		"internal/net/egressaddr", "internal/wire/listenerdrain", "internal/wire/opencalls",
		"agent/intercept", "agent/internal/envoyproc", "agent/nodeclient", "internal/util/phrase", "internal/util/wait", "internal/wire/envoylog", "xds",
		"internal/wire/reason",
	}},
	"agent/internal/datadir": {imports: []string{
		"agent/internal/direct", "agent/internal/parent",
		"agent/nodeclient", "identity", "internal/disk/files", "internal/disk/privatefile", "internal/failpoint",
		"internal/preflight", "internal/util/wait", "xds",
	}},
	"agent/internal/direct": {imports: []string{"agent/intercept", "agent/internal/datadir", "agent/internal/tcptable", "internal/util/wait", "xds"}},
	"agent/internal/envoyproc": {imports: []string{
		"agent/internal/datadir", "internal/disk/privatefile", "internal/preflight", "internal/util/phrase", "internal/util/wait",
		"internal/wire/statsflush", "internal/wire/trafficstats", "xds", "internal/wire/listenerdrain",
	}},
	"agent/internal/hostnet": {imports: []string{
		"agent/internal/direct", "agent/internal/parent",
		"agent/intercept", "agent/internal/datadir", "agent/internal/envoyproc", "agent/internal/lookups", "agent/names",
		"identity/names", "internal/net/hostaddr", "internal/util/broadcast", "internal/util/wait", "xds",
	}},
	"agent/internal/hostdns": {imports: []string{
		"agent/internal/datadir", "internal/net/egressaddr", "internal/util/broadcast", "internal/util/wait", "xds",
	}},
	"agent/internal/handover": {imports: []string{"internal/util/wait"}},
	"agent/internal/parent":   {imports: []string{"agent/internal/handover", "agent/workloadapi", "internal/util/wait", "internal/wire/pinnedtext"}},
	"agent/internal/kubelet":  {imports: []string{"agent/pod", "internal/disk/privatefile", "internal/util/wait"}},
	"agent/internal/lookups":  {imports: []string{"identity/names", "xds"}},
	"agent/internal/tcptable": {},
	"agent/names":             {imports: []string{"internal/util/wait"}},
	"agent/nodeclient": {imports: []string{
		"identity", "internal/disk/privatefile", "internal/net/reach", "internal/util/wait", "internal/wire/errinfo", "xds",
	}},
	"agent/pod": {imports: []string{"internal/util/wait"}},
	"agent/relay": {imports: []string{
		"agent/nodeclient", "internal/disk/files", "internal/net/reach", "internal/util/broadcast", "internal/util/wait",
		"internal/net/hostaddr", "internal/wire/ipv4only", "internal/wire/nodeheader", "internal/wire/xdswire", "xds",
	}},
	"agent/workloadapi": {imports: []string{"agent/internal/handover", "identity", "internal/util/broadcast", "internal/wire/reason"}},
	"client": {imports: []string{
		"identity", "internal/disk/privatefile", "internal/net/reach", "internal/util/wait",
	}},

	// The programs. The command packages of ztctl do not import each other.
	"cmd/cli":               {imports: []string{"cmd/internal/settings", "internal/util/typo", "internal/util/wait"}},
	"cmd/cli/clitest":       {imports: []string{"cmd/cli"}},
	"cmd/internal/output":   {imports: []string{"cmd/internal/settings"}},
	"cmd/internal/settings": {imports: []string{"internal/disk/textfile", "internal/util/typo"}},
	"cmd/ztagent": {imports: []string{
		"agent", "agent/cni", "agent/relay", "cmd/cli", "cmd/internal/settings", "identity/names", "internal/secret", "internal/util/phrase",
		"cmd/internal/output", "internal/util/wait", "internal/version", "internal/wire/heaplimit",
	}},
	"cmd/ztctl": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/accesscmd", "cmd/ztctl/internal/app", "cmd/ztctl/internal/catalog",
		"cmd/ztctl/internal/clustercmd",
		"cmd/ztctl/internal/incidentcmd", "cmd/ztctl/internal/observecmd", "cmd/ztctl/internal/policycmd",
		"cmd/ztctl/internal/reviewcmd", "cmd/ztctl/internal/rolloutcmd", "controlplane/spec", "internal/secret", "internal/version",
	}},
	"cmd/ztctl/internal/accesscmd": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/gatewayclient", "cmd/ztctl/internal/proxywait",
		"cmd/ztctl/internal/shell", "controlplane/spec", "identity", "internal/net/openid", "internal/net/reach", "internal/util/wait",
		"internal/disk/privatefile", "internal/disk/textfile", "internal/wire/logintoken",
	}},
	"cmd/ztctl/internal/app": {imports: []string{
		"internal/gatewayapi",
		"client", "cmd/cli", "cmd/internal/settings", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/shell",
		"controlplane/learn", "controlplane/plan", "controlplane/policy", "controlplane/spec", "identity",
		"internal/util/parallel", "internal/util/phrase", "internal/util/wait", "internal/wire/errinfo",
	}},
	"cmd/ztctl/internal/catalog": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/resolve",
		"controlplane/spec", "identity", "internal/util/typo",
	}},
	"cmd/ztctl/internal/clustercmd": {imports: []string{
		"agent/nodeclient", "client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/proxywait", "controlplane/spec",
		"identity", "identity/names", "internal/disk/privatefile", "internal/disk/textfile", "internal/net/reach", "internal/preflight",
		"internal/util/phrase", "internal/util/wait", "internal/wire/heaplimit", "xds", "internal/wire/capability", "internal/net/hostaddr",
	}},
	"cmd/ztctl/internal/clusterread": {imports: []string{
		"client", "controlplane/findings", "controlplane/learn", "controlplane/policy", "controlplane/spec",
		"controlplane/explain", "controlplane/traffic", "internal/people",
	}},
	"cmd/ztctl/internal/console": {imports: []string{
		"client", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/console/consolev1", "cmd/ztctl/internal/shell",
		"controlplane/explain", "controlplane/findings", "controlplane/plan", "controlplane/policy", "controlplane/spec",
		"controlplane/why", "internal/people", "internal/util/phrase", "internal/util/wait", "internal/wire/trafficstats",
		"internal/wire/reason",
	}},
	"cmd/ztctl/internal/console/consolev1": {},
	"cmd/ztctl/internal/gatewayclient": {imports: []string{
		"internal/disk/files", "internal/disk/privatefile", "internal/net/jwtscan", "internal/net/tunnelconn", "internal/net/webclient",
		"internal/util/wait", "internal/wire/leasecall", "internal/wire/logintoken", "internal/wire/opencalls", "xds",
	}},
	"cmd/ztctl/internal/incidentcmd": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/proxywait", "cmd/ztctl/internal/shell",
		"controlplane/refusals", "controlplane/spec", "internal/auditlog", "internal/people", "internal/util/phrase",
		"store/state",
	}},
	"cmd/ztctl/internal/observecmd": {imports: []string{
		"internal/wire/reason",
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/console",
		"cmd/ztctl/internal/proxywait", "cmd/ztctl/internal/resolve", "cmd/ztctl/internal/trafficread", "controlplane/explain",
		"cmd/ztctl/internal/shell", "identity/names",
		"controlplane/policy", "controlplane/records", "controlplane/spec", "internal/util/phrase", "internal/util/wait",
		"controlplane/why", "internal/disk/privatefile", "internal/people", "internal/version", "internal/wire/pinnedtext", "internal/wire/trafficstats", "xds", "internal/warnscope",
		"internal/wire/standbyend",
	}},
	"cmd/ztctl/internal/onboard": {imports: []string{
		"cmd/ztctl/internal/shell", "controlplane/spec", "identity/names", "internal/manifest", "internal/net/hostaddr", "internal/unchecked",
		"internal/net/protoprobe", "internal/net/wellknown", "internal/util/phrase", "internal/util/toolmark", "internal/wire/pinnedtext",
	}},
	"cmd/ztctl/internal/policycmd": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/onboard", "cmd/ztctl/internal/resolve",
		"cmd/ztctl/internal/shell", "controlplane/compile", "controlplane/importer", "controlplane/policy",
		"controlplane/spec", "identity", "identity/names", "internal/net/hostaddr", "internal/util/parallel", "internal/util/phrase",
		"cmd/ztctl/internal/publish", "internal/disk/textfile", "internal/net/openid",
	}},
	"cmd/ztctl/internal/publish": {imports: []string{
		"cmd/cli", "cmd/ztctl/internal/shell", "controlplane/policy", "controlplane/spec", "identity/names", "internal/net/openid",
		"internal/wire/logintoken",
	}},
	"cmd/ztctl/internal/promotion": {pure: true, imports: []string{"controlplane/learn", "controlplane/spec", "internal/wire/reason"}},
	"cmd/ztctl/internal/proxywait": {imports: []string{
		"internal/wire/instanceblock",
		"client", "cmd/cli", "cmd/ztctl/internal/app", "internal/util/phrase", "internal/util/wait", "xds",
	}},
	"cmd/ztctl/internal/resolve": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "controlplane/policy", "controlplane/spec", "internal/people",
		"cmd/ztctl/internal/shell", "internal/util/typo",
	}},
	"cmd/ztctl/internal/reviewcmd": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/resolve",
		"cmd/ztctl/internal/shell", "cmd/ztctl/internal/trafficlog", "cmd/ztctl/internal/trafficread", "controlplane/findings",
		"controlplane/learn", "controlplane/policy", "controlplane/spec", "controlplane/traffic", "internal/disk/privatefile",
		"internal/disk/textfile", "internal/people", "internal/util/phrase", "internal/version", "internal/wire/pinnedtext", "internal/wire/reason",
	}},
	"cmd/ztctl/internal/rolloutcmd": {imports: []string{
		"internal/wire/valuebinding",
		"internal/gatewayapi",
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/onboard", "cmd/ztctl/internal/promotion",
		"cmd/ztctl/internal/proxywait", "cmd/ztctl/internal/resolve", "cmd/ztctl/internal/shell",
		"cmd/ztctl/internal/trafficlog", "cmd/ztctl/internal/trafficread", "controlplane/learn", "controlplane/plan",
		"controlplane/policy", "controlplane/spec", "internal/disk/privatefile", "internal/disk/textfile",
		"internal/util/parallel", "internal/util/phrase", "internal/wire/reason",
	}},
	"cmd/ztctl/internal/shell": {pure: true},
	"cmd/ztctl/internal/trafficlog": {pure: true, imports: []string{
		"controlplane/learn", "controlplane/policy", "controlplane/spec", "controlplane/traffic", "internal/util/phrase",
	}},
	"cmd/ztctl/internal/trafficread": {imports: []string{
		"client", "cmd/cli", "cmd/ztctl/internal/app", "cmd/ztctl/internal/clusterread", "cmd/ztctl/internal/resolve",
		"cmd/ztctl/internal/trafficlog", "controlplane/learn", "controlplane/plan", "controlplane/policy", "controlplane/spec",
		"controlplane/traffic", "internal/util/phrase",
	}},
	"cmd/ztd": {imports: []string{
		"cmd/cli", "cmd/internal/output", "cmd/internal/settings", "controlplane", "controlplane/datadir", "controlplane/kubernetes", "identity", "internal/net/reach",
		"cmd/ztd/internal/gatewaycontroller", "internal/secret", "internal/util/wait", "internal/version", "internal/wire/errinfo", "store",
	}},
	"cmd/ztd/internal/gatewaycontroller": {imports: []string{"controlplane/spec", "internal/gatewayapi", "internal/util/wait"}},

	// Benchmarks, tests, examples and the demo.
	"cmd/ztbench":     {harness: true},
	"deploy/demo":     {harness: true},
	"deploy/sample":   {harness: true},
	"docs/examples":   {harness: true},
	"internal/zttest": {harness: true},
	"test":            {harness: true},

	// The root package contains only documentation.
	".": {pure: true},
}

// exact lists the directories in which every subpackage needs its own row.
var exact = []string{
	"controlplane", "controlplane/internal", "cmd", "cmd/internal", "cmd/ztctl/internal", "deploy",
	"internal", "internal/disk", "internal/net", "internal/util", "internal/wire",
}

// impure lists the packages that a pure package must not import. Each entry includes its subpackages.
var impure = []string{
	"context", "crypto/rand", "log", "math/rand", "net", "os", "sync", "syscall",
	"google.golang.org/grpc", "github.com/hashicorp/raft", "github.com/spf13/pflag", "github.com/spf13/viper",
}

// harmless lists the exceptions to impure. These packages only parse text.
var harmless = []string{"net/netip", "net/url"}

// clock lists the functions in package time that read the clock or wait.
var clock = []string{
	"After", "AfterFunc", "NewTicker", "NewTimer", "Now", "Since", "Sleep", "Tick", "Until",
}

// A place restricts a third-party dependency to the given rows.
type place struct {
	dependency string // an import path or a prefix of one
	rows       []string
}

var places = []place{
	{dependency: "k8s.io/", rows: []string{"cmd/ztd/internal/gatewaycontroller", "controlplane/internal/inject", "controlplane/kubernetes", "internal/gatewayapi"}},
	// ztctl links internal/gatewayapi, which must therefore stay free of the large Kubernetes modules.
	{dependency: "k8s.io/api/", rows: []string{"cmd/ztd/internal/gatewaycontroller", "controlplane/internal/inject", "controlplane/kubernetes"}},
	{dependency: "k8s.io/client-go", rows: []string{"cmd/ztd/internal/gatewaycontroller", "controlplane/kubernetes"}},
	{dependency: "github.com/hashicorp/raft", rows: []string{"store", "store/disk"}},
	{dependency: "github.com/vishvananda/netlink", rows: []string{
		"agent/intercept", "agent/internal/connections", "agent/internal/direct", "agent/internal/hostnet", "agent/internal/tcptable",
	}},
	{dependency: "github.com/anishathalye/porcupine", rows: []string{"store"}},
	{dependency: "github.com/envoyproxy/go-control-plane/pkg/server", rows: []string{"xds/serve"}},
	{dependency: "github.com/hashicorp/go-immutable-radix", rows: []string{"internal/util/radix"}},
	{dependency: "github.com/spf13/viper", rows: []string{"cmd/internal/settings"}},
}

// TestImports checks every file in the module against the table, including files that build tags exclude.
func TestImports(t *testing.T) {
	files := 0
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			return skipFolder(name)
		}
		if !strings.HasSuffix(name, ".go") {
			return nil
		}
		files++
		src, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		problems, err := violations(filepath.ToSlash(name), src)
		for _, p := range problems {
			t.Error(p)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if files < 2 {
		t.Errorf("found only %d Go files; the test must run in the module root", files)
	}
}

// skipFolder skips the directories that the go command ignores: hidden directories, testdata, npm packages
// and other modules.
func skipFolder(name string) error {
	base := filepath.Base(name)
	if name == "." {
		return nil
	}
	if strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") || base == "testdata" || base == "node_modules" {
		return fs.SkipDir
	}
	if _, err := os.Stat(filepath.Join(name, "go.mod")); err == nil {
		return fs.SkipDir
	}
	return nil
}

// violations returns the rule violations in a file. name is a slash-separated path relative to the module
// root. Generated files are not checked, and test files are checked only for init functions.
func violations(name string, src []byte) ([]string, error) {
	file, err := parser.ParseFile(token.NewFileSet(), name, src, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	if ast.IsGenerated(file) {
		return nil, nil
	}
	var problems []string
	report := func(format string, args ...any) {
		problems = append(problems, name+": "+fmt.Sprintf(format, args...))
	}

	for _, d := range file.Decls {
		if f, ok := d.(*ast.FuncDecl); ok && f.Recv == nil && f.Name.Name == "init" {
			report("init functions are not allowed; pass the value as an argument or compute it where it is used")
		}
	}
	if strings.HasSuffix(name, "_test.go") {
		return problems, nil
	}

	from, ok := rowOf(path.Dir(name))
	if !ok {
		report("package %s has no row in the import table", path.Dir(name))
		return problems, nil
	}
	rules := table[from]
	if rules.pure {
		ast.Inspect(file, func(n ast.Node) bool {
			if _, ok := n.(*ast.GoStmt); ok {
				report("starts a goroutine, but %s is pure", from)
			}
			return true
		})
	}
	for _, spec := range file.Imports {
		imported, err := strconv.Unquote(spec.Path.Value)
		if err != nil {
			return nil, err
		}
		if !rules.harness {
			if local, ok := localTo(imported); ok && !mayImport(from, local) {
				report("%s may not import %s (see the table in imports_test.go)", from, local)
			}
			for _, p := range places {
				if strings.HasPrefix(imported, p.dependency) && !slices.Contains(p.rows, from) {
					report("imports %s, which only %s may import", imported, strings.Join(p.rows, " and "))
				}
			}
		}
		if rules.mutex && imported == "sync" {
			for _, name := range usesOf(file, spec, "sync", func(name string) bool { return name != "Mutex" }) {
				report("uses sync.%s, but %s may use only sync.Mutex", name, from)
			}
		} else if rules.pure && isImpure(imported) {
			report("imports %s, but %s is pure", imported, from)
		}
		if rules.pure && imported == "time" {
			for _, call := range usesOf(file, spec, "time", func(name string) bool { return slices.Contains(clock, name) }) {
				report("uses time.%s, but %s is pure", call, from)
			}
		}
	}
	return problems, nil
}

// rowOf returns the row for the package in dir, which is either its own row or the nearest parent's.
func rowOf(dir string) (string, bool) {
	if _, ok := table[dir]; ok {
		return dir, true
	}
	for d := dir; d != "."; d = path.Dir(d) {
		if _, ok := table[d]; ok {
			return d, true
		}
		if slices.Contains(exact, path.Dir(d)) {
			return "", false
		}
	}
	return "", false
}

// localTo returns the directory of an imported package, and reports whether the package is in this module.
func localTo(imported string) (dir string, ok bool) {
	if imported == module {
		return ".", true
	}
	return strings.CutPrefix(imported, module+"/")
}

func mayImport(from, dir string) bool {
	if dir == "proto" || strings.HasPrefix(dir, "proto/") || dir == "internal/manual" {
		return true
	}
	to, ok := rowOf(dir)
	return ok && (to == from || slices.Contains(table[from].imports, to))
}

func isImpure(imported string) bool {
	if slices.Contains(harmless, imported) {
		return false
	}
	return slices.ContainsFunc(impure, func(p string) bool {
		return imported == p || strings.HasPrefix(imported, p+"/") || strings.HasPrefix(imported, p+"-")
	})
}

// usesOf returns the forbidden names that file uses from one package. spec is the file's import of that package, and
// name is the package's own name.
func usesOf(file *ast.File, spec *ast.ImportSpec, name string, forbidden func(string) bool) []string {
	if spec.Name != nil {
		name = spec.Name.Name
	}
	if name == "." {
		return []string{"* (dot import)"}
	}
	var uses []string
	ast.Inspect(file, func(n ast.Node) bool {
		if s, ok := n.(*ast.SelectorExpr); ok {
			if x, ok := s.X.(*ast.Ident); ok && x.Name == name && forbidden(s.Sel.Name) {
				uses = append(uses, s.Sel.Name)
			}
		}
		return true
	})
	return uses
}

// TestViolations checks that each kind of violation is reported, and that valid code is accepted.
func TestViolations(t *testing.T) {
	importing := func(paths ...string) string {
		src := "package p\n"
		for _, p := range paths {
			src += fmt.Sprintf("import _ %q\n", p)
		}
		return src
	}
	tests := []struct {
		name string
		file string
		src  string
		want []string
	}{
		{
			name: "edges of the table, proto and the row itself",
			file: "controlplane/compile/workload.go",
			src:  importing(module+"/controlplane/policy", module+"/xds", module+"/proto/zt/v1alpha1", module+"/controlplane/compile/parts"),
		},
		{
			name: "a leaf that knows another",
			file: "store/store.go",
			src:  importing(module + "/xds"),
			want: []string{"store/store.go: store may not import xds (see the table in imports_test.go)"},
		},
		{
			name: "an edge backwards",
			file: "controlplane/spec/parse.go",
			src:  importing(module + "/controlplane/policy"),
			want: []string{"controlplane/spec/parse.go: controlplane/spec may not import controlplane/policy (see the table in imports_test.go)"},
		},
		{
			name: "a sub-package does not lend its rights to the package above",
			file: "xds/config_names.go",
			src:  importing(module + "/xds/serve"),
			want: []string{"xds/config_names.go: xds may not import xds/serve (see the table in imports_test.go)"},
		},
		{
			name: "a package below a row is bound by it",
			file: "xds/golden/golden.go",
			src:  importing("os", module+"/identity"),
			want: []string{
				"xds/golden/golden.go: imports os, but xds is pure",
				"xds/golden/golden.go: xds may not import identity (see the table in imports_test.go)",
			},
		},
		{
			name: "the harness in the product",
			file: "controlplane/server.go",
			src:  importing(module + "/internal/zttest"),
			want: []string{"controlplane/server.go: controlplane may not import internal/zttest (see the table in imports_test.go)"},
		},
		{
			name: "the harness itself",
			file: "internal/zttest/cluster.go",
			src:  importing(module+"/store", module+"/agent", "github.com/hashicorp/raft", "os"),
		},
		{
			name: "a new package beside the others",
			file: "controlplane/util/util.go",
			src:  importing(),
			want: []string{"controlplane/util/util.go: package controlplane/util has no row in the import table"},
		},
		{
			name: "a new top-level package",
			file: "common/common.go",
			src:  importing(),
			want: []string{"common/common.go: package common has no row in the import table"},
		},
		{
			name: "impure imports",
			file: "store/state/apply.go",
			src:  importing("log/slog", "net/http", "net/netip", "net/url", "sync/atomic", "math/rand/v2", "math/bits"),
			want: []string{
				"store/state/apply.go: imports log/slog, but store/state is pure",
				"store/state/apply.go: imports math/rand/v2, but store/state is pure",
				"store/state/apply.go: imports net/http, but store/state is pure",
				"store/state/apply.go: imports sync/atomic, but store/state is pure",
			},
		},
		{
			name: "raft outside of the store",
			file: "controlplane/server.go",
			src:  importing("github.com/hashicorp/raft-wal"),
			want: []string{"controlplane/server.go: imports github.com/hashicorp/raft-wal, which only store and store/disk may import"},
		},
		{
			name: "raft in the store",
			file: "store/store.go",
			src:  importing("github.com/hashicorp/raft", "github.com/hashicorp/raft-boltdb/v2"),
		},
		{
			name: "go-control-plane's server outside of xds/serve",
			file: "agent/sds.go",
			src:  importing("github.com/envoyproxy/go-control-plane/pkg/server/v3"),
			want: []string{"agent/sds.go: imports github.com/envoyproxy/go-control-plane/pkg/server/v3, which only xds/serve may import"},
		},
		{
			name: "the clock in a pure package",
			file: "controlplane/policy/decide.go",
			src:  "package policy\nimport \"time\"\nvar a, b = time.Now(), time.Unix(0, 0)",
			want: []string{"controlplane/policy/decide.go: uses time.Now, but controlplane/policy is pure"},
		},
		{
			name: "the clock as a value, under another name",
			file: "controlplane/policy/decide.go",
			src:  "package policy\nimport clock \"time\"\nvar since = clock.Since",
			want: []string{"controlplane/policy/decide.go: uses time.Since, but controlplane/policy is pure"},
		},
		{
			name: "a mutex in xds",
			file: "xds/envoy_cache.go",
			src:  "package xds\nimport \"sync\"\nvar a sync.Mutex",
		},
		{
			name: "other parts of sync in xds",
			file: "xds/envoy_cache.go",
			src:  "package xds\nimport (\"sync\"; _ \"sync/atomic\")\nvar a sync.WaitGroup",
			want: []string{
				"xds/envoy_cache.go: imports sync/atomic, but xds is pure",
				"xds/envoy_cache.go: uses sync.WaitGroup, but xds may use only sync.Mutex",
			},
		},
		{
			name: "a mutex in another pure package",
			file: "controlplane/policy/decide.go",
			src:  "package policy\nimport \"sync\"\nvar a sync.Mutex",
			want: []string{"controlplane/policy/decide.go: imports sync, but controlplane/policy is pure"},
		},
		{
			name: "a goroutine in a pure package",
			file: "controlplane/policy/decide.go",
			src:  "package policy\nfunc f() { go f() }",
			want: []string{"controlplane/policy/decide.go: starts a goroutine, but controlplane/policy is pure"},
		},
		{
			name: "the clock elsewhere",
			file: "store/run.go",
			src:  "package store\nimport \"time\"\nvar a = time.Now()",
		},
		{
			name: "init, in a test as well",
			file: "store/store_test.go",
			src:  "package store\nfunc init() {}\n",
			want: []string{"store/store_test.go: init functions are not allowed; pass the value as an argument or compute it where it is used"},
		},
		{
			name: "a method named init",
			file: "store/store.go",
			src:  "package store\ntype T struct{}\nfunc (T) init() {}\n",
		},
		{
			name: "tests import what they like",
			file: "controlplane/policy/decide_test.go",
			src:  importing("os", module+"/internal/zttest"),
		},
		{
			name: "generated code",
			file: "proto/zt/v1alpha1/spec.pb.go",
			src:  "// Code generated by protoc-gen-go. DO NOT EDIT.\n\npackage p\nfunc init() {}\n",
		},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			got, err := violations(test.file, []byte(test.src))
			if err != nil {
				t.Fatal(err)
			}
			slices.Sort(got)
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("violations (-want +got):\n%s", diff)
			}
		})
	}
}

// TestTable checks that every import in the table refers to an existing row, and that no row may import a
// harness package or a command.
func TestTable(t *testing.T) {
	for from, r := range table {
		for _, to := range r.imports {
			if _, ok := table[to]; !ok {
				t.Errorf("the table allows %s to import %s, which has no row", from, to)
			}
			if table[to].harness || strings.HasPrefix(to, "cmd/") && to != "cmd/cli" && !strings.Contains(to, "/internal/") {
				t.Errorf("the table allows %s to import %s, but harness packages and commands must not be imported", from, to)
			}
		}
	}
}
