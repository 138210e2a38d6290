package isolation

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/evidence"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const trustDomain = "shop.example"

// A lab holds what all worlds of a test share.
type lab struct {
	t *testing.T
	// The corporate issuer signs the attestation data of real machines. The rival controls the other issuer.
	corporate, rogue *evidence.Issuer
	placeholders     *strings.Replacer
}

func newLab(t *testing.T) *lab {
	l := &lab{t: t, corporate: evidence.New(t), rogue: evidence.New(t)}
	l.placeholders = strings.NewReplacer("$CA", l.corporate.Fill("$CA"), "$KEYS", l.corporate.Fill("$KEYS"), "$ROGUE", l.rogue.Fill("$CA"),
		"$TOMORROW", time.Now().Add(24*time.Hour).UTC().Format(time.RFC3339))
	return l
}

func (l *lab) check(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// A world is one server and one Kubernetes cluster. The server has the real API, validation, attestation and
// state machine. Its log is in memory and it signs no certificates, so that a world starts in about a
// millisecond and can return to an earlier state.
type world struct {
	*lab
	log        *memoryLog
	cluster    *cluster
	sources    map[string]string // by instance, the address from which the instance registered its addresses
	sites      map[string]string // like sources, but the network whose gateway relayed the request
	checkpoint *state.State      // the state that rollbacks return to

	views  *view.Cache
	server *api.Server
	admin  ztv1.AdminServiceClient
	node   ztv1.NodeServiceClient
	stop   func()
}

func (l *lab) newWorld() *world {
	w := &world{lab: l, log: &memoryLog{st: state.New()}, cluster: newCluster(l), sources: map[string]string{}, sites: map[string]string{}}
	w.commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: trustDomain, ClusterId: "test", Roots: [][]byte{l.corporate.CA()}, SealedRootKey: []byte("sealed"),
		Admin: &logv1.Admin{Name: mesh, Role: "admin"},
	}}})
	w.commit(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{
		Server: &logv1.Server{Id: "server", ClusterAddress: "192.0.2.1:7402", Format: state.Format},
	}}})
	for name, namespaces := range map[string][]string{shop: {shop}, pay: {pay}, rivalEditor: rivalNamespaces} {
		w.commit(&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: name, Role: "editor", Namespaces: namespaces}}}})
	}
	w.checkpoint = w.log.State()
	w.start()
	return w
}

// start serves the API on an in-memory connection, in the same way as a server does for its REST gateway.
func (w *world) start() {
	logger, metrics := slog.New(slog.DiscardHandler), prometheus.NewRegistry()
	w.views = view.NewCache()
	w.server = api.New(api.Config{
		Log: w.log, Views: w.views, Kubernetes: w.clusters(w.log), Tokens: tokens.New(tokens.Config{Logger: logger, Now: time.Now, Metrics: metrics}),
		Cluster: oneServer{}, Proxies: noProxies{}, Issuer: &unsigned{}, CA: noCA{}, Refusals: noRefusals{},
		Logger: logger, Metrics: metrics, Now: time.Now, Deadline: patience, Handshake: patience,
	})
	listener, server := bufconn.Listen(32<<10), w.server.Internal()
	go server.Serve(listener)
	conn, err := grpc.NewClient("passthrough:///server", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	w.check(err)
	w.admin, w.node = ztv1.NewAdminServiceClient(conn), ztv1.NewNodeServiceClient(conn)
	w.stop = func() {
		conn.Close()
		server.Stop()
	}
}

// patience is the time limit for operations that normally take milliseconds.
const patience = 2 * time.Minute

func (w *world) close() {
	w.stop()
	w.cluster.close()
}

// restore returns the server to an earlier state.
func (w *world) restore(st *state.State) {
	w.stop()
	w.log = &memoryLog{st: st}
	w.start()
}

func (w *world) commit(e *logv1.Entry) {
	r, _ := w.log.Propose(w.t.Context(), e)
	w.check(r.Err)
}

func (w *world) viewAt(st *state.State) *view.View {
	v, err := w.views.At(st)
	w.check(err)
	return v
}

func (w *world) view() *view.View { return w.viewAt(w.log.State()) }

// as returns a context for calls by an admin.
func (w *world) as(admin string) context.Context {
	return metadata.AppendToOutgoingContext(w.t.Context(), "zt-principal", "admin/"+admin)
}

// from returns a context for calls by a machine with the given source address. The instance is empty for a
// machine that has not enrolled yet.
func (w *world) from(source, instance string) context.Context {
	ctx := metadata.AppendToOutgoingContext(w.t.Context(), "zt-address", source)
	if instance == "" {
		return metadata.AppendToOutgoingContext(ctx, "zt-principal", "nobody")
	}
	return metadata.AppendToOutgoingContext(ctx, "zt-principal", "node/"+instance, "zt-key", fmt.Sprintf("%x", hash(instance)))
}

func hash(s string) []byte {
	h := sha256.Sum256([]byte(s))
	return h[:]
}

// memoryLog is a log that commits each entry immediately.
type memoryLog struct {
	mu sync.Mutex // guards st
	st *state.State
}

func (l *memoryLog) Propose(_ context.Context, e *logv1.Entry) (r state.Result, _ error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	e = proto.CloneOf(e)
	e.Format, e.When = state.FormatOf(e), timestamppb.Now()
	l.st, r = state.Apply(l.st, l.st.Index()+1, e)
	return r, nil
}

func (l *memoryLog) Submit(ctx context.Context, e *logv1.Entry) (apply.Submitted, error) {
	r, err := l.Propose(ctx, e)
	c := committed{r, make(chan struct{})}
	close(c.done)
	return c, err
}

func (l *memoryLog) State() *state.State {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.st
}

func (l *memoryLog) Watch(_ context.Context, f func(*state.State, state.Changes) error) error {
	return f(l.State(), state.Changes{})
}

func (*memoryLog) Barrier(context.Context) error { return nil }
func (*memoryLog) IsLeader() bool                { return true }
func (*memoryLog) Full() bool                    { return false }
func (*memoryLog) LastContact() time.Time        { return time.Now() }

type committed struct {
	result state.Result
	done   chan struct{}
}

func (c committed) Wait(context.Context) (state.Result, error) { return c.result, nil }
func (c committed) Done() <-chan struct{}                      { return c.done }

type oneServer struct{ api.Cluster }

func (oneServer) Readable(state.Feature) error { return nil }

// noProxies reports every proxy as disconnected, so that a receipt lists every proxy that it waits for.
type noProxies struct{ api.Proxies }

func (noProxies) Status(string) (*ztv1.HeldProxy, uint64)              { return nil, 0 }
func (noProxies) Unreachable() []string                                { return nil }
func (noProxies) Changed() <-chan struct{}                             { return nil }
func (noProxies) Cuts(_, _, _ string, _ time.Time) (uint32, time.Time) { return 0, time.Time{} }

// unsigned is an issuer that returns empty certificates. Any bytes count as a certificate request.
type unsigned struct{ api.Issuer }

func (*unsigned) TrustDomain() string                { return trustDomain }
func (*unsigned) Roots() [][]byte                    { return nil }
func (*unsigned) KeyHash(csr []byte) ([]byte, error) { return hash(string(csr)), nil }

func (*unsigned) Node(context.Context, []byte, string) ([][]byte, time.Time, error) {
	return nil, time.Time{}, nil
}

func (*unsigned) Workload([]byte, string, string, time.Duration) ([][]byte, time.Time, error) {
	return nil, time.Time{}, nil
}

func (*unsigned) NewToken(string) (token, id string, secretHash []byte, err error) {
	token = rand.Text()
	return token, token, hash(token), nil
}

func (*unsigned) ParseToken(token string) (id string, secretHash []byte, err error) {
	return token, hash(token), nil
}

type noCA struct{ api.CA }

func (noCA) Intermediate(context.Context, bool) (*ztv1.GetIntermediateResponse, error) {
	return nil, errors.ErrUnsupported
}

type noRefusals struct{ api.Refusals }

func (noRefusals) Refused(_, _, _ string, _ codes.Code, _ string) {}
