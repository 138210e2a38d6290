package leases

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// extender is a server that extends each tunnel to one hour from now, unless it has a refusal or an error.
type extender struct {
	edgev1.LeaseServiceClient
	refusal string
	err     error
	during  func() // runs before the response; may be nil
}

func (e extender) AuthorizeExtension(_ context.Context, req *edgev1.AuthorizeExtensionRequest, _ ...grpc.CallOption) (*edgev1.AuthorizeExtensionResponse, error) {
	if e.during != nil {
		e.during()
	}
	if e.refusal != "" || e.err != nil {
		return &edgev1.AuthorizeExtensionResponse{Refusal: e.refusal}, e.err
	}
	next := proto.CloneOf(req.GetLease())
	next.LoginToken = req.GetToken()
	return &edgev1.AuthorizeExtensionResponse{Lease: next, Verdict: &edgev1.LeaseVerdict{}, Expires: timestamppb.New(time.Now().Add(time.Hour))}, nil
}

// startTunnel opens a tunnel whose token expires in a minute, and returns its key.
func (b *bed) startTunnel() (*envoyCall, string) {
	m := eventStream("", time.Minute)
	m.Attributes["filter"].Fields[leasecall.TunnelAuthority] = structpb.NewStringValue("wiki.wiki.mesh:22")
	m.Attributes["filter"].Fields[leasecall.TunnelLogin] = structpb.NewStringValue("old.login.token")
	m.Request = &extprocv3.ProcessingRequest_ResponseHeaders{ResponseHeaders: &extprocv3.HttpHeaders{Headers: &corev3.HeaderMap{Headers: parseHeaders(":status 200")}}}
	c := b.start(m)
	b.after(time.Second, func() {})
	b.want("open", c)
	c.mu.Lock()
	defer c.mu.Unlock()
	return c, c.headers[logintoken.TunnelKeyHeader]
}

func (b *bed) extend(server extender, key, token, wantCode string) {
	b.t.Helper()
	_, err := b.Extend(b.t.Context(), server, logintoken.ExtendRequest{Key: key, Token: token})
	code := ""
	if p, ok := errors.AsType[*logintoken.Problem](err); ok {
		code = p.Code
	} else if err != nil {
		code = "error"
	}
	if code != wantCode {
		b.t.Errorf("got the code %q (%v), want %q", code, err, wantCode)
	}
}

func TestExtend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		extended, key := b.startTunnel()
		other, otherKey := b.startTunnel()
		b.extend(extender{}, "", "new.login.token", logintoken.ProblemNotFound)
		b.extend(extender{refusal: "no"}, otherKey, "new.login.token", logintoken.ProblemDenied)
		b.extend(extender{err: io.EOF}, otherKey, "new.login.token", "error")
		b.extend(extender{err: status.Error(codes.Unimplemented, "")}, otherKey, "new.login.token", logintoken.ProblemInvalid)

		// The slower of two requests was authorized for a token that the tunnel has lost.
		faster := func() { b.extend(extender{}, key, "new.login.token", "") }
		b.extend(extender{during: faster}, key, "slow.login.token", logintoken.ProblemBusy)
		b.extend(extender{refusal: "not newer"}, key, "new.login.token", "") // the client repeats its request
		b.after(50*time.Second, func() {})
		b.want("open", extended, other)

		b.after(time.Minute, func() {})
		b.want("ended", other)
		b.want("open", extended)
		b.extend(extender{}, otherKey, "new.login.token", logintoken.ProblemNotFound)
		b.after(time.Hour, func() {
			if held := slices.Collect(maps.Values(b.calls["a"].leases)); len(held) != 1 || held[0].GetLoginToken() != "new.login.token" {
				t.Errorf("the server has the leases %v, want only one with the new token", held)
			}
			b.failures["a"], b.failures["b"] = io.EOF, io.EOF
		})
		b.want("ended", extended)
	})
}

// TestExtendEndedTunnel checks that an approval does not undo a denial that has overtaken it.
func TestExtendEndedTunnel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		tunnel, key := b.startTunnel()
		deny := func() {
			b.after(time.Second, func() { b.verdicts[""] = &edgev1.LeaseVerdict{Cause: leasecall.Logout} })
		}
		b.extend(extender{during: deny}, key, "new.login.token", logintoken.ProblemBusy)
		b.want("ended", tunnel)
		if s := b.Status(); len(s.Open) > 0 {
			t.Errorf("the status is %+v, want no open stream", s)
		}
	})
}

// TestAccessEnds checks that a client learns when its access ends, and that it can ask again without a server.
func TestAccessEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, first := newBed(t), time.Now().Add(30*time.Second).UTC()
		until := func(end time.Time) func() {
			return func() { b.verdicts[""] = &edgev1.LeaseVerdict{Cause: leasecall.Grant, Until: timestamppb.New(end)} }
		}
		b.after(0, until(first))
		tunnel, key := b.startTunnel()
		if got, want := tunnel.headers[logintoken.AccessEndsHeader], first.Format(time.RFC3339); got != want {
			t.Errorf("the response says that the access ends at %q, want %q", got, want)
		}
		b.after(time.Second, until(first.Add(time.Hour)))
		got, err := b.Extend(t.Context(), extender{err: io.EOF}, logintoken.ExtendRequest{Key: key, Token: "old.login.token"})
		if want := first.Add(time.Hour); err != nil || !got.AccessEnds.Equal(want) {
			t.Errorf("got %v and %v, want %v", got.AccessEnds, err, want)
		}
	})
}
