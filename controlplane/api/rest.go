package api

import (
	"context"
	"fmt"
	"io"
	"mime"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/encoding/protojson"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// applyPath is the REST path of AdminService.Apply.
const applyPath = "/v1alpha1/apply"

// framing is the number of bytes by which a REST request body may exceed the size limit of the message that
// it contains.
const framing = 64 << 10

// Handler serves gRPC and REST on the admin port. It translates REST requests into in-process gRPC calls, so
// both protocols share one authorization path. Close the Handler after its HTTP server has stopped.
//
// The Handler must read a request body before it can authorize the call, so it limits bodies in two ways:
//   - Only callers with permission to call Apply may send a large body.
//   - Every body must arrive within the time limit for a call.
type Handler struct {
	s       *Server
	grpc    *grpc.Server // serves ordinary gRPC calls
	large   *grpc.Server // serves Apply calls, which may be large
	inner   *grpc.Server // serves the gRPC calls translated from REST
	conn    *grpc.ClientConn
	gateway *runtime.ServeMux
	done    chan struct{} // closed when inner has stopped

	requests    sync.Map // the REST requests in progress, by ID
	lastRequest atomic.Uint64
}

// NewHandler returns a Handler that serves s.
func (s *Server) NewHandler() (*Handler, error) {
	pipe := bufconn.Listen(1 << 20)
	h := &Handler{s: s, grpc: s.Admin(maxCallBytes), large: s.Admin(maxApplyBytes), done: make(chan struct{})}
	h.inner = s.server(h.identifyREST, maxApplyBytes)
	ztv1.RegisterAdminServiceServer(h.inner, s)
	go func() {
		defer close(h.done)
		_ = h.inner.Serve(pipe) // returns when Close stops the server
	}()
	var err error
	h.conn, err = grpc.NewClient("passthrough:///admin",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return pipe.DialContext(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()), // the connection is an in-process pipe
		grpc.WithUnaryInterceptor(checkUnaryQuery), grpc.WithStreamInterceptor(checkStreamQuery),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxApplyBytes), grpc.MaxCallSendMsgSize(maxApplyBytes)),
	)
	if err != nil {
		return nil, fmt.Errorf("rest: %w", err)
	}
	h.gateway = runtime.NewServeMux(
		runtime.WithIncomingHeaderMatcher(func(string) (string, bool) { return "", false }), // prevents callers from setting the principal themselves
		runtime.WithOutgoingHeaderMatcher(func(string) (string, bool) { return "", false }),
		runtime.WithOutgoingTrailerMatcher(func(string) (string, bool) { return "", false }),
		runtime.WithMetadata(restMetadata),
		runtime.WithErrorHandler(hideValue),
		runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.JSONPb{
			MarshalOptions:   protojson.MarshalOptions{EmitUnpopulated: true},
			UnmarshalOptions: protojson.UnmarshalOptions{}, // unknown fields are errors
		}),
	)
	if err := ztv1.RegisterAdminServiceHandler(context.Background(), h.gateway, h.conn); err != nil {
		return nil, fmt.Errorf("rest: %w", err)
	}
	return h, nil
}

// hideValue is the gateway's error handler. It replaces the error for a malformed SetCredential request, because the
// JSON decoder's errors quote their input.
func hideValue(ctx context.Context, mux *runtime.ServeMux, m runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error) {
	md, _ := runtime.ServerMetadataFromContext(ctx)
	called := len(md.HeaderMD)+len(md.TrailerMD) > 0 // every gRPC response has at least a content type
	if method, _ := runtime.RPCMethod(ctx); method == ztv1.AdminService_SetCredential_FullMethodName && !called && status.Code(err) == codes.InvalidArgument {
		err = status.Error(codes.InvalidArgument, `the body must be a JSON object such as {"credential": "shop/pay", "value": "..."}, with the value in base64`)
	}
	runtime.DefaultHTTPErrorHandler(ctx, mux, m, w, r, err)
}

// metaRequest is the metadata key that links an in-process gRPC call to the REST request that it translates.
const metaRequest = "zt-request"

type requestKey struct{}

// restMetadata returns the gRPC metadata that identifies a REST request.
func restMetadata(_ context.Context, r *http.Request) metadata.MD {
	id, _ := r.Context().Value(requestKey{}).(string)
	return metadata.Pairs(metaRequest, id)
}

// identifyREST identifies the caller of a translated REST request. It reads the request's connection instead
// of a copy of the caller's identity, so that the certificate is checked again after the body has arrived,
// and for each message of a stream.
func (h *Handler) identifyREST(ctx context.Context) (call, error) {
	if id := metadata.ValueFromIncomingContext(ctx, metaRequest); len(id) == 1 {
		if r, ok := h.requests.Load(id[0]); ok {
			return h.s.restCall(r.(*http.Request))
		}
	}
	return call{}, context.Canceled // the request has ended
}

// restCall identifies the caller of an HTTP request from the connection's client certificate.
func (s *Server) restCall(r *http.Request) (call, error) {
	host, _, _ := net.SplitHostPort(r.RemoteAddr)
	if r.TLS == nil {
		return call{address: host}, nil
	}
	return s.identifyTLS(*r.TLS, host, codes.Unauthenticated)
}

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("X-Content-Type-Options", "nosniff")
	limitTime(w, r, h.s.cfg.Deadline)
	c, err := h.s.restCall(r)
	if err != nil { // the call will be rejected, and a client that has renewed its certificate must reconnect
		w.Header().Set("Connection", "close")
	}
	large := err == nil && h.mayBeLarge(r, c)
	if r.ProtoMajor == 2 && strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
		server, limit := h.grpc, maxCallBytes
		if large {
			server, limit = h.large, maxApplyBytes
		}
		r.Body = http.MaxBytesReader(w, r.Body, int64(limit+framing))
		server.ServeHTTP(w, r)
		return
	}
	limit := inJSON(maxCallBytes)
	if large {
		limit = inJSON(maxApplyBytes)
	}
	// Drain the body, because most clients send all of it before they read the response. If part of the body
	// were left unread, the client would see a connection reset instead of the error. The body's read
	// deadline bounds the time spent here.
	if r.ProtoMajor == 1 && r.ContentLength > 0 && r.ContentLength <= inJSON(maxApplyBytes) && r.Header.Get("Expect") == "" {
		defer discard(r.Body)
	}
	r.Body = http.MaxBytesReader(w, r.Body, limit)
	// Requiring JSON prevents cross-site request forgery. A malicious site can make a browser submit a form
	// to this API with the user's client certificate, but a form cannot have a JSON content type.
	if media, _, err := mime.ParseMediaType(r.Header.Get("Content-Type")); r.Method == http.MethodPost && (err != nil || media != "application/json") {
		h.reject(w, r, http.StatusUnsupportedMediaType, "Content-Type must be application/json")
		return
	}
	if r.ContentLength > limit {
		h.reject(w, r, http.StatusBadRequest, fmt.Sprintf("request body too large: %d bytes exceeds the limit of %d for this caller and method", r.ContentLength, limit))
		return
	}
	id := strconv.FormatUint(h.lastRequest.Add(1), 10)
	h.requests.Store(id, r)
	defer h.requests.Delete(id)
	ctx := context.WithValue(r.Context(), restQueryKey{}, restQuery{r, w.Header()})
	h.gateway.ServeHTTP(w, r.WithContext(context.WithValue(ctx, requestKey{}, id)))
}

// inJSON returns the maximum REST body size for a protobuf message of the given size. The body may be larger
// than the message, because JSON encodes bytes fields as base64.
func inJSON(size int64) int64 { return size*4/3 + framing }

// discard reads and discards a body until EOF or an error.
func discard(body io.Reader) { _, _ = io.Copy(io.Discard, body) }

// reject responds to a REST request with an error, without decoding the request body.
func (h *Handler) reject(w http.ResponseWriter, r *http.Request, httpStatus int, why string) {
	_, marshaler := runtime.MarshalerForRequest(h.gateway, r)
	runtime.HTTPError(r.Context(), h.gateway, marshaler, w, r, &runtime.HTTPStatusError{
		HTTPStatus: httpStatus, Err: status.Error(codes.InvalidArgument, why),
	})
}

// Close terminates all calls that are still in progress.
func (h *Handler) Close() {
	_ = h.conn.Close()
	h.grpc.Stop()
	h.large.Stop()
	h.inner.Stop()
	<-h.done
}

// limitTime makes reading the request body fail if the body does not arrive within limit. The limit does not
// apply to the response.
func limitTime(w http.ResponseWriter, r *http.Request, limit time.Duration) {
	if r.Body == nil || r.Body == http.NoBody {
		return
	}
	rc := http.NewResponseController(w)
	if rc.SetReadDeadline(time.Now().Add(limit)) == nil {
		r.Body = &timedBody{r.Body, func() { _ = rc.SetReadDeadline(time.Time{}) }} // this fails only if the connection is already closed
	}
}

type timedBody struct {
	io.ReadCloser
	whole func() // called when the entire body has been read
}

func (b *timedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err == io.EOF {
		b.whole()
	}
	return n, err
}
