package client

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// NoRetry returns a call option that disables retries, [Options.Timeout] and the generated idempotency key.
// The call still fails over, so several servers may each receive it once. For a call that changes state, set
// the idempotency key yourself, so that the change takes effect at most once.
func NoRetry() grpc.CallOption { return noRetry{} }

// WaitForServers returns a call option that lets a read or a dry run survive a restart of all servers. The
// call is retried in the same way as in [Client.RetryRead]. Calls that change state always wait for servers,
// so they do not need this option.
func WaitForServers() grpc.CallOption { return waitForServers{} }

type (
	noRetry        struct{ grpc.EmptyCallOption }
	waitForServers struct{ grpc.EmptyCallOption }
)

func hasOption[T grpc.CallOption](opts []grpc.CallOption) bool {
	return slices.ContainsFunc(opts, func(o grpc.CallOption) bool { _, ok := o.(T); return ok })
}

// RetryRead calls the given function, which must only read data. It retries the function for up to
// [Options.Timeout] while servers restart, elect a leader or rate-limit the caller. It returns the error of
// the last attempt. Each attempt receives a context that expires after Options.Timeout and is canceled when
// the attempt returns.
//
// Use RetryRead to open a stream and receive its first message. For a unary call, use [WaitForServers].
func (c *Client) RetryRead(ctx context.Context, read func(context.Context) error) error {
	return c.conn.retryRead(ctx, read)
}

// UnknownOutcomeError reports that a change may or may not take effect, because no server confirmed or
// rejected it in time. To learn the outcome, resend the request with the key from the error's IdempotencyKey
// field. Resending is safe, because requests with the same key take effect at most once.
type UnknownOutcomeError struct {
	// IdempotencyKey is the key that all attempts used. It is empty for request types that need no
	// idempotency key because repeating them is harmless.
	IdempotencyKey string
	// Err is the error of the last attempt.
	Err error
}

func (e *UnknownOutcomeError) Error() string {
	return "the outcome is not known: the change may or may not take effect: " + status.Convert(e.Err).Message()
}

// Unwrap returns the error of the last attempt.
func (e *UnknownOutcomeError) Unwrap() error { return e.Err }

// retryConn adds timeouts and retries to the unary calls of a failoverConn.
type retryConn struct {
	*failoverConn
	opts Options
}

// Invoke performs a unary call with the retry policy that suits the request.
func (r *retryConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	attempt := func(ctx context.Context) error { return r.failoverConn.Invoke(ctx, method, args, reply, opts...) }
	req, isMessage := args.(proto.Message)
	switch {
	case hasOption[noRetry](opts):
		return attempt(ctx)
	case isMessage && isChange(method, req):
		var key string
		args, key = withIdempotencyKey(req)
		return r.retryChange(ctx, key, func(ctx context.Context) (bool, error) { return r.invoke(ctx, method, args, reply, opts) })
	case hasOption[waitForServers](opts):
		return r.retryRead(ctx, attempt)
	}
	return r.retryDuringElection(ctx, attempt)
}

// electionTime is how long a read waits for a leader. It allows for several election rounds.
const electionTime = 4 * time.Second

// retryDuringElection retries a call while the cluster has no leader or rate-limits the caller. All
// attempts share one timeout.
func (r *retryConn) retryDuringElection(ctx context.Context, attempt func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, r.opts.Timeout)
	defer cancel()
	for end := time.Now().Add(electionTime); ; {
		err := attempt(ctx)
		if !hasNoLeader(err) && !isRateLimited(err) || time.Now().After(end) {
			return err
		}
		if wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return err
		}
	}
}

// retryRead implements Client.RetryRead.
func (r *retryConn) retryRead(ctx context.Context, attempt func(context.Context) error) error {
	retries, cancel := context.WithTimeout(ctx, r.opts.Timeout)
	defer cancel()
	mayRetry := r.retryPolicy(retries)
	backoff := wait.Backoff{First: 100 * time.Millisecond, Max: 400 * time.Millisecond}
	for {
		err := r.withTimeout(ctx, attempt)
		if status.Code(err) != codes.Unavailable && !isRateLimited(err) || !mayRetry(err) {
			return err
		}
		if wait.Sleep(retries, backoff.Next()) != nil {
			return cmp.Or(ctx.Err(), err)
		}
	}
}

// retryChange retries a state-changing call for up to twice the timeout. It retries while servers restart or
// elect a leader, and while the outcome is unknown. The key parameter is the request's idempotency key. The
// attempt callback makes one attempt and reports whether that attempt may have taken effect.
func (r *retryConn) retryChange(ctx context.Context, key string, attempt func(context.Context) (bool, error)) error {
	retries, cancel := context.WithTimeout(ctx, 2*r.opts.Timeout)
	defer cancel()
	mayRetry := r.retryPolicy(retries)
	mayHaveWorked := false // an attempt may have taken effect
	backoff := wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}
	for {
		err := r.withTimeout(ctx, func(ctx context.Context) error {
			uncertain, err := attempt(ctx)
			mayHaveWorked = mayHaveWorked || uncertain
			return err
		})
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
			mayHaveWorked = mayHaveWorked || !hadNoEffect(err)
			if !mayRetry(err) && !mayHaveWorked {
				return err
			}
		default:
			return err
		}
		if wait.Sleep(retries, backoff.Next()) != nil {
			if mayHaveWorked {
				return &UnknownOutcomeError{IdempotencyKey: key, Err: err}
			}
			return cmp.Or(ctx.Err(), err)
		}
	}
}

func (r *retryConn) withTimeout(ctx context.Context, attempt func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, r.opts.Timeout)
	defer cancel()
	return attempt(ctx)
}

// retryPolicy returns a function that reports whether a call may be retried after the given error. The
// function returns false only if no server was reachable and the connection errors are permanent. On the
// first temporary connection failure, the function also calls Options.OnWait. The waiting limit that it
// passes to OnWait is the time left until the deadline of ctx.
func (r *retryConn) retryPolicy(ctx context.Context) func(error) bool {
	notified := false
	return func(err error) bool {
		var unreachable *unreachableError
		if !errors.As(err, &unreachable) {
			return true
		}
		if !unreachable.temporary() {
			return false
		}
		if end, _ := ctx.Deadline(); !notified && r.opts.OnWait != nil {
			r.opts.OnWait(unreachable, time.Until(end))
			notified = true
		}
		return true
	}
}

// keylessChanges lists the state-changing methods whose requests have no idempotency key. These methods can
// be retried without a key, because repeating them is harmless.
var keylessChanges = []string{
	ztv1.AdminService_PromoteMember_FullMethodName,
	ztv1.AdminService_DemoteMember_FullMethodName,
	ztv1.AdminService_RenewIntermediate_FullMethodName,
	ztv1.AdminService_AcceptJournal_FullMethodName,
	ztv1.AdminService_UnsetCredential_FullMethodName,
	ztv1.AdminService_RefreshCredential_FullMethodName,
	ztv1.AdminService_RenewCertificates_FullMethodName,
	ztv1.AdminService_RevokeAccess_FullMethodName,
	ztv1.AdminService_EndSessions_FullMethodName,
}

const keyField = "idempotency_key"

// isChange reports whether a call follows the retry rules for writes rather than those for reads. A dry run
// counts as a read.
func isChange(method string, req proto.Message) bool {
	m := req.ProtoReflect()
	fields := m.Descriptor().Fields()
	if dryRun := fields.ByName("dry_run"); dryRun != nil && m.Get(dryRun).Bool() {
		return false
	}
	return fields.ByName(keyField) != nil || slices.Contains(keylessChanges, method)
}

// withIdempotencyKey returns the request to send and its idempotency key. If the request's key field is
// empty, the result is a shallow copy with a new key.
//
// The new key is not stored in the original request, because the caller may reuse that request for a second
// change. If both changes carried the same key, the server would treat the second change as a retry and
// return the result of the first.
func withIdempotencyKey(req proto.Message) (proto.Message, string) {
	m := req.ProtoReflect()
	field := m.Descriptor().Fields().ByName(keyField)
	if field == nil {
		return req, ""
	}
	if key := m.Get(field).String(); key != "" {
		return req, key
	}
	keyed, key := m.New(), identity.NewID()
	for f, v := range m.Range {
		keyed.Set(f, v)
	}
	keyed.SetUnknown(m.GetUnknown())
	keyed.Set(field, protoreflect.ValueOfString(key))
	return keyed.Interface(), key
}

// hasNoLeader reports whether an error means that the server is unavailable and did not change anything.
// Servers return such an error when the cluster has no leader.
func hasNoLeader(err error) bool {
	return status.Code(err) == codes.Unavailable && hasDetail[*ztv1.NothingChanged](err)
}

// isRateLimited reports whether a server rejected a call because the caller sends too many requests.
func isRateLimited(err error) bool { return hasDetail[*errdetails.RetryInfo](err) }

// hadNoEffect reports whether a failed call certainly changed nothing. That is the case if the call reached
// no server, or if the response has a NothingChanged detail.
func hadNoEffect(err error) bool {
	var unreachable *unreachableError
	return errors.As(err, &unreachable) || hasDetail[*ztv1.NothingChanged](err)
}

// hasDetail reports whether the gRPC status of err has a detail of type T.
func hasDetail[T any](err error) bool {
	return slices.ContainsFunc(status.Convert(err).Details(), func(d any) bool { _, ok := d.(T); return ok })
}
