package leases

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/net/jwtscan"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// errNoLease means that a call describes nothing that needs a lease.
var errNoLease = errors.New("the stream needs no lease")

// A request describes the request that opened a stream.
type request struct {
	*edgev1.Lease
	id        string    // the x-request-id header, which is also the decision ID
	user      string    // the subject of the token that Envoy has verified; empty if there is none
	expires   time.Time // when that token expires; zero if there is none
	responded time.Time // when the agent learned of the stream or of its response
	// The pending field is true while the response to a request with leasecall.RequestHeader has not started. Meanwhile, the
	// kind is that of a response with the same rules.
	pending       bool
	external      *opencalls.Call // set only for a workload's request to an external service
	authorization string          // the header, if the request still has it
}

// label returns the kind of the stream in metrics and logs.
func (r *request) label() string {
	switch {
	case r.external != nil:
		return leasecall.External
	case r.pending:
		return leasecall.Request
	}
	return r.GetKind()
}

// readRequest reads the first message and the metadata of a call.
func readRequest(m *extprocv3.ProcessingRequest, call metadata.MD) (*request, error) {
	port := cmp.Or(call.Get(leasecall.PortHeader)...) // empty at a gateway
	started, err := time.Parse(time.RFC3339Nano, attribute(m, leasecall.Started))
	if err != nil {
		return nil, fmt.Errorf("the request has no start time: %w", err)
	}
	r := &request{Lease: &edgev1.Lease{
		Started: timestamppb.New(started), Service: attribute(m, leasecall.Service), Port: cmp.Or(port, attribute(m, leasecall.Port)),
		Peer: attribute(m, leasecall.Callee),
	}, responded: time.Now()}
	if role := cmp.Or(call.Get(leasecall.ExternalHeader)...); role != "" {
		return r, r.readExternal(m, role == leasecall.Forwarded)
	}
	if r.Port == "" {
		return nil, errNoLease // the route leads to the agent's own pages
	}
	if err := r.readHeaders(m); err != nil {
		return nil, err
	}
	if r.Kind == leasecall.Events && call.Get(leasecall.AnyResponseHeader) != nil {
		r.Kind = responseKind(m)
	}
	if r.pending = call.Get(leasecall.RequestHeader) != nil; r.pending {
		r.Kind = leasecall.Response
		if m.GetRequestHeaders().GetEndOfStream() || slices.ContainsFunc(r.Headers, func(h *edgev1.LeaseHeader) bool { return h.Name == "content-length" }) {
			r.Kind = leasecall.Download
		}
	}
	if port != "" {
		login := savedHeader(m, leasecall.LoginKey, leasecall.SavedLogin)
		if login == "" { // the port became continuous while Envoy was authorizing this request
			return nil, errNoLease
		}
		authorization := savedHeader(m, leasecall.AuthorizationKey, leasecall.SavedAuthorization)
		if r.pending {
			authorization = cmp.Or(attribute(m, leasecall.RemovedAuthorization), r.authorization)
		}
		r.setTokens(login, authorization)
		r.Peer = attribute(m, leasecall.Caller)
		if xds.IsRemoteServerName(attribute(m, leasecall.ServerName)) {
			r.Source = leasecall.ThroughGateway
		} else if source, err := netip.ParseAddrPort(attribute(m, leasecall.Source)); err == nil {
			r.Source = source.Addr().String()
		}
	}
	r.readUser(m)
	return r, nil
}

// readExternal completes a workload's request to an external service. Its tokens are meant for that service.
func (r *request) readExternal(m *extprocv3.ProcessingRequest, forwarded bool) error {
	if err := r.readHeaders(m); err != nil {
		return err
	}
	if r.setTokens("", ""); r.Kind != leasecall.WebSocket {
		r.Kind = leasecall.Response
	}
	r.External, r.Peer = true, attribute(m, leasecall.Caller)
	r.Service = strings.TrimPrefix(attribute(m, leasecall.ExternalRoute), leasecall.ExternalRoutePrefix)
	host, _, _ := strings.Cut(r.Authority, ":")                                // an HTTP service has no IPv6 addresses
	port, _ := strconv.ParseUint(attribute(m, leasecall.ExternalPort), 10, 16) // 0 means unknown
	r.external = &opencalls.Call{Service: r.Service, Host: host, Port: uint32(port), Forwarded: forwarded}
	r.external.NoteReserved(egressaddr.Parse(strings.Fields(attribute(m, leasecall.ExternalReserved)))) // the lease arrives with a delay
	return nil
}

// readHeaders sets the kind of the stream and the fields that come from the request's headers.
func (r *request) readHeaders(m *extprocv3.ProcessingRequest) error {
	if authority := attribute(m, leasecall.TunnelAuthority); authority != "" {
		if !strings.HasPrefix(responseHeader(m, ":status"), "2") {
			return errNoLease
		}
		r.Kind, r.Authority = leasecall.Tunnel, authority
		r.Headers = []*edgev1.LeaseHeader{{Name: logintoken.RealIPHeader, Value: []byte(attribute(m, leasecall.TunnelClient))}}
		if host := attribute(m, leasecall.TunnelTargetHost); host != "" {
			r.Headers = append(r.Headers, &edgev1.LeaseHeader{Name: leasecall.TargetHostHeader, Value: []byte(host)},
				&edgev1.LeaseHeader{Name: leasecall.TargetPortHeader, Value: []byte(attribute(m, leasecall.TunnelTargetPort))})
		}
		r.setTokens(attribute(m, leasecall.TunnelLogin), attribute(m, leasecall.TunnelAuthorization))
		return nil
	}
	headers := m.GetRequestHeaders().GetHeaders().GetHeaders()
	if r.Kind = leasecall.GRPC; headers == nil {
		r.Kind = leasecall.Events
		headers = parseHeaders(requestMetadata(m, "headers"))
	}
	var login string
	for _, h := range headers {
		switch name, value := h.GetKey(), h.GetRawValue(); name {
		case ":method":
			r.Method = text(string(value))
		case ":authority":
			r.Authority = text(string(value))
		case ":path":
			r.Path = value
		case logintoken.Header:
			login = string(value)
		case "authorization":
			r.authorization = strings.TrimPrefix(r.authorization+","+string(value), ",")
		case "upgrade":
			r.Kind = leasecall.WebSocket // proxies allow no other upgrade
		case "connection": // Envoy has already acted on it
		default:
			if name == "x-request-id" {
				r.id = string(value)
			}
			if !strings.HasPrefix(name, ":") {
				r.Headers = append(r.Headers, &edgev1.LeaseHeader{Name: text(name), Value: value})
			}
		}
	}
	if r.Method == "" {
		return errors.New("the request's headers are missing")
	}
	r.setTokens(login, r.authorization)
	return nil
}

// responseKind returns the kind of a response that is not a WebSocket.
func responseKind(m *extprocv3.ProcessingRequest) string {
	switch {
	case responseHeader(m, "content-length") != "":
		return leasecall.Download
	case strings.HasPrefix(strings.ToLower(responseHeader(m, "content-type")), "text/event-stream"):
		return leasecall.Events
	}
	return leasecall.Response
}

// responseHeader returns the value of a response header, or "" if the message lacks it.
func responseHeader(m *extprocv3.ProcessingRequest, name string) string {
	for _, h := range m.GetResponseHeaders().GetHeaders().GetHeaders() {
		if h.GetKey() == name {
			return string(h.GetRawValue())
		}
	}
	return ""
}

// parseHeaders parses the value that leasecall.RequestMetadata describes. It returns nil if the value is malformed.
func parseHeaders(lines string) (out []*corev3.HeaderValue) {
	for line := range strings.SplitSeq(lines, "\n") {
		name, encoded, ok := strings.Cut(line, " ")
		value, err := url.PathUnescape(encoded)
		if !ok || err != nil {
			return nil
		}
		out = append(out, &corev3.HeaderValue{Key: name, RawValue: []byte(value)})
	}
	return out
}

// setTokens sets the tokens from the values of their headers. Other credentials, such as passwords, stay on this host.
func (r *request) setTokens(login, authorization string) {
	r.LoginToken, r.BearerToken, r.JwtPayloads = "", "", ""
	if isJWT(login) {
		r.LoginToken = text(login)
	}
	if scheme, token, _ := strings.Cut(authorization, " "); strings.EqualFold(scheme, "bearer") && isJWT(token) {
		r.BearerToken = text(strings.TrimLeft(token, " "))
		return
	}
	var payloads []string
	for payload := range jwtscan.Payloads(authorization) {
		payloads = append(payloads, payload)
	}
	r.JwtPayloads = strings.Join(payloads, ".")
}

func isJWT(s string) bool { return strings.Count(s, ".") == 2 }

// readUser reads the claims of the token that Envoy has verified. A token that only the application understands does
// not limit the stream.
func (r *request) readUser(m *extprocv3.ProcessingRequest) {
	r.BearerUnverified = r.BearerToken != ""
	for key, payload := range m.GetMetadataContext().GetFilterMetadata()[leasecall.TokenMetadata].GetFields() {
		claims := payload.GetStructValue().GetFields()
		if claims["exp"] == nil || strings.HasPrefix(key, leasecall.TrialPrefix) {
			continue
		}
		if !strings.HasPrefix(claims["iss"].GetStringValue(), logintoken.Issuer("")) {
			r.BearerUnverified = false
		}
		r.user, r.expires = claims["sub"].GetStringValue(), time.Unix(int64(min(claims["exp"].GetNumberValue(), lastSecond)), 0)
		if !r.GetStarted().AsTime().Before(r.expires) { // a server knows the provider's clock skew, and sets an earlier limit
			r.expires = r.expires.Add(maxSkew)
		}
	}
}

// savedHeader returns a header that a continuous port has saved, from the metadata or else from an attribute.
func savedHeader(m *extprocv3.ProcessingRequest, key, attributeName string) string {
	value, _ := url.PathUnescape(requestMetadata(m, key)) // the proxy has encoded it
	return cmp.Or(value, attribute(m, attributeName))
}

// requestMetadata returns a value of leasecall.RequestMetadata, or "" if the message lacks it.
func requestMetadata(m *extprocv3.ProcessingRequest, key string) string {
	return m.GetMetadataContext().GetFilterMetadata()[leasecall.RequestMetadata].GetFields()[key].GetStringValue()
}

// attribute returns the value of an attribute, or "" if the message lacks it.
func attribute(m *extprocv3.ProcessingRequest, name string) string {
	for _, attributes := range m.GetAttributes() { // the key is the name of the filter
		if v := attributes.GetFields()[name].GetStringValue(); v != "" {
			return v
		}
	}
	return ""
}

// text makes s valid UTF-8. Otherwise, one request would keep the agent from encoding the leases of all others.
func text(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }
