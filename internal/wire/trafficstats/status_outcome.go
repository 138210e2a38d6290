package trafficstats

import ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"

// Outcome classifies requests and TCP connections. Its values appear as label values in metrics.
type Outcome string

// These constants are the outcomes. A TCP connection that got no answer is a ServerError, and no TCP
// connection is a ClientError.
const (
	Success     Outcome = "success"
	ClientError Outcome = "client_error"
	ServerError Outcome = "server_error"
	Denied      Outcome = "denied"
)

// MaxGRPCStatus is the highest status code that gRPC defines.
const MaxGRPCStatus = 16

// grpcOutcomes follows the HTTP equivalents of the codes in google/rpc/code.proto.
var grpcOutcomes = [MaxGRPCStatus + 1]Outcome{
	0:  Success,     // OK
	1:  ClientError, // CANCELLED
	2:  ServerError, // UNKNOWN
	3:  ClientError, // INVALID_ARGUMENT
	4:  ServerError, // DEADLINE_EXCEEDED
	5:  ClientError, // NOT_FOUND
	6:  ClientError, // ALREADY_EXISTS
	7:  ClientError, // PERMISSION_DENIED
	8:  ClientError, // RESOURCE_EXHAUSTED
	9:  ClientError, // FAILED_PRECONDITION
	10: ClientError, // ABORTED
	11: ClientError, // OUT_OF_RANGE
	12: ServerError, // UNIMPLEMENTED
	13: ServerError, // INTERNAL
	14: ServerError, // UNAVAILABLE
	15: ServerError, // DATA_LOSS
	16: ClientError, // UNAUTHENTICATED
}

// OutcomeOf returns the outcome of the requests or connections in a sample.
func OutcomeOf(s *ztv1.TrafficSample) Outcome {
	switch {
	case s.GetDenied():
		return Denied
	case s.GetFailed() || s.GetStatus() >= 500 || s.GetGrpcStatus() > MaxGRPCStatus:
		return ServerError
	case s.GetTcp():
		return Success
	case s.GetGrpcStatus() != 0:
		return grpcOutcomes[s.GetGrpcStatus()]
	case s.GetStatus() >= 400 || s.GetStatus() == 0: // without a status, the caller canceled the request
		return ClientError
	}
	return Success
}

// Calls counts requests and new TCP connections together. The success rates of "ztctl top" and of the
// console are derived from it.
type Calls struct {
	Allowed uint64 // including the failed calls
	Failed  uint64 // server errors, and connections that got no answer
	Denied  uint64
}

// CallsOf returns the calls in traffic counts, which may be nil.
func CallsOf(c *ztv1.TrafficCounts) Calls {
	all, denied := c.GetRequests()+c.GetConnections(), c.GetDenied()+c.GetDeniedConnections()
	out := Calls{Allowed: all - min(denied, all), Failed: c.GetServerErrors() + c.GetFailedConnections(), Denied: denied}
	if !MostlyDenied(c.GetIncomplete(), c.GetDeniedConnections()) {
		out.Failed = max(out.Failed, min(c.GetIncomplete()-c.GetDeniedConnections(), out.Allowed))
	}
	return out
}

// MostlyDenied reports whether denied connections can explain the incomplete calls. The caller's proxy cannot tell a denied
// connection from an unanswered one, and the two proxies report at different times.
func MostlyDenied(incomplete, deniedConnections uint64) bool {
	return incomplete <= 2*deniedConnections
}

// SuccessRate returns the share of the allowed calls that did not fail, or nil if no call was allowed.
func (c Calls) SuccessRate() *float64 {
	if c.Allowed == 0 {
		return nil
	}
	return new(float64(c.Allowed-min(c.Failed, c.Allowed)) / float64(c.Allowed))
}
