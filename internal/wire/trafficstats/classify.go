package trafficstats

import (
	"net/http"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// These gRPC status codes describe calls that ended without a status from the application.
const (
	grpcCanceled         = 1
	grpcUnknown          = 2
	grpcDeadlineExceeded = 4
)

// patientBucket is the first latency bucket in which an abandoned request counts as a timeout. It starts at answers.Patience.
const patientBucket = 8

// ReasonLeftToCaller is the reason of connections that a gate has denied, if the caller's proxy claims to count the
// affected requests itself. A server ignores such connections if the claim is credible.
const ReasonLeftToCaller = "left-to-caller"

// connected returns the key of TCP connections that reached their destination.
func connected(c *xds.Counted) Key {
	k := Key{Outbound: c.Side != xds.SideCallee, Peer: c.Peer, Port: c.Port, TCP: true}
	if kind := reason.Parse(c.Action).Kind; kind == reason.Grant || kind == reason.Exception {
		k.Reason = reason.FromAction(c.Action)
	}
	return k
}

// unconnected returns the key of connections that did not reach their destination, and reports whether to count them.
func unconnected(c *xds.Counted) (Key, bool) {
	k := connected(c)
	switch why, denied := denial(c); {
	case c.Details == xds.DetailsUnused:
	case denied && c.Uncounted != "":
		k.Denied, k.Reason = true, ReasonLeftToCaller
	case denied:
		k.Denied, k.Reason = true, why
	case c.Side != "":
		k.Failed = true
	case c.HasFlag("NC", "NR"): // the proxy has no cluster for an address that no grant allows
		k.Denied, k.Reason = true, reason.Default
	default: // a connection to an address outside the mesh
		return k, false
	}
	return k, true
}

// request returns the key of requests, and reports whether this proxy is the one that counts them.
func request(c *xds.Counted) (Key, bool) {
	k := connected(c)
	k.TCP = false
	if status, err := strconv.ParseUint(c.Status, 10, 16); err == nil && status > http.StatusContinue {
		k.Status = uint32(min(status, 599)) // HTTP defines no higher status
	}
	if k.GRPC = c.GRPCStatus != ""; k.GRPC {
		k.GRPCStatus = grpcUnknown
		if status, err := strconv.ParseUint(c.GRPCStatus, 10, 8); err == nil && status <= MaxGRPCStatus {
			k.GRPCStatus = uint32(status)
		}
		// Envoy reports UNKNOWN for a call that has no status yet.
		if k.Status == 0 || k.GRPCStatus == grpcUnknown && c.HasFlag("DC", "DR") {
			k.GRPCStatus = grpcCanceled
		}
	}
	if why, denied := denial(c); denied {
		k.Denied, k.Reason = true, why
		return k, true
	}
	// Envoy also sets UO on an application's response that the retry budget has kept from being retried.
	unreachable := c.HasFlag("UF", "UH", "NC") || c.HasFlag("UO") && c.Details != reason.DetailsUpstream
	// The end of a WebSocket often looks like a reset.
	k.Failed = unreachable || c.Uncounted != "" || c.HasFlag("UC", "UR", "UPE", "UT", "LR") && k.Status != http.StatusSwitchingProtocols

	switch c.Side {
	case xds.SideCallee, xds.SidePlain:
		return k, c.Uncounted == ""
	case xds.SideExternal:
		k.Failed = k.Failed && c.Flags != "" // an external service may send any header
		return k, true
	case xds.SideCaller:
		// If the connection closes before a response, the callee's proxy has probably stopped or has not read the request.
		lost := c.HasFlag("UC") && strings.Contains(c.Details, "before_response_started") || strings.Contains(c.Details, "refused_stream")
		return k, unreachable || lost || c.Uncounted != "" || c.Sent == ""
	case xds.SideTunnel:
		return Key{Outbound: true, Peer: c.Peer, Port: c.Port, TCP: true, Failed: true}, unreachable
	}
	return k, false // a malformed request, or a tunnel whose requests are counted separately
}

// timedOut changes the key of requests that ended without a response to the key of a timeout.
func timedOut(k Key) Key {
	if k.Failed, k.Abandoned = true, true; k.GRPC {
		k.GRPCStatus = grpcDeadlineExceeded
	}
	return k
}

// denial reports whether the proxy denied the traffic, and returns the reason.
func denial(c *xds.Counted) (why string, denied bool) {
	switch {
	case c.Details == reason.DetailsDirect && c.Side == "":
		return reason.Default, true
	case c.Details == xds.DetailsHandshake:
		return reason.Transport, true
	}
	d, denied := reason.ParseDetails(c.Details)
	return d.Reason, denied
}
