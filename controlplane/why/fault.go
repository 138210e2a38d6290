package why

import "fmt"

// The values of Diagnosis.code and WayCheck.code. The status warnings add their own codes.
// codeCallsFail names no cause, and codeCallsFailed replaces it once the latest calls work. codeAccessLost replaces codeCallsDenied if the
// caller has lost all access to a port that it used recently, and no Block explains the loss.
const (
	codeNoInstance          = "no-instance"
	codeDisconnected        = "proxy-disconnected"
	codeStandby             = "standby-serving"
	codeRejected            = "proxy-rejected-config"
	codeWithdrawn           = "proxy-withdrawn"
	codeBehind              = "proxy-behind"
	codeProxyFrozen         = "proxy-unresponsive"
	codeAgentDown           = "agent-unresponsive"
	codeInterception        = "interception-missing"
	codeUndeclaredPort      = "undeclared-port"
	codeClockSkew           = "clock-skew"
	codeCertificateExpired  = "svid-expired"
	codeApplicationDown     = "application-down"
	codeApplicationNotReady = "application-not-ready"
	codeApplicationStalled  = "application-stalled"
	codeApplicationTimeout  = "application-timeout"
	codeApplicationReset    = "application-reset"
	codeApplicationErrors   = "application-errors"
	codeConnectionLimit     = "connection-limit"
	codeProtocolMismatch    = "protocol-mismatch"
	codeServerFirst         = "server-first"
	codeAuthorizerDown      = "authorizer-down"
	codeProviderKeys        = "provider-keys"
	codeUnreachable         = "peer-unreachable"
	codeNoRoute             = "no-route"
	codeGatewayDown         = "gateway-down"
	codeExternalUnreachable = "external-unreachable"
	codeExternalErrors      = "external-errors"
	codeNoPortRanges        = "port-ranges-unsupported"
	codeCredentialUnusable  = "credential-unusable"
	codeTrustBundles        = "trust-bundles"
	codeNoTermination       = "tls-not-terminated"
	codeUntrustedCA         = "instance-ca-untrusted"
	codeCallsFail           = "calls-fail"
	codeCallsFailed         = "calls-failed"
	codeCallsDenied         = "calls-denied"
	codeAccessLost          = "access-lost"
	codeUnresolved          = "host-unresolved"
	codeNoLeader            = "no-leader"
	codeServerUnreachable   = "server-unreachable"
	codeServerDiskFull      = "server-disk-full"
	codeServerDiverged      = "server-diverged"
	codeKubernetes          = "kubernetes"
	codeSPIRE               = "spire"
	codeBundleFetch         = "bundle-fetch"
	codeUnchecked           = "unchecked"
)

// fault is a problem of one instance. The zero value means that there is none.
type fault struct {
	code string
	// problem continues a sentence that starts with "the proxy of shop/web".
	problem, hint string
	partial       bool // only some of the instance's calls fail
	tentative     bool // the evidence is weak, such as one or two calls
	traffic       bool // the problem has details about the calls to an application, which not every role may read
}

func faultf(code, hint, format string, args ...any) fault {
	return fault{code: code, problem: fmt.Sprintf(format, args...), hint: hint}
}

func (f fault) found() bool { return f.problem != "" }

// state returns the result of a check in which all instances have the fault.
func (f fault) state() string {
	if f.partial {
		return partly
	}
	return wrong
}

// of returns the sentence that describes the fault of an instance.
func (f fault) of(i *Instance) string {
	return fmt.Sprintf("the proxy of %s (instance %s) %s", i.Workload, i.Instance, f.problem)
}
