package proxies

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// readingTimeout limits how long a caller waits for one agent to report its proxy's state.
const readingTimeout = 6 * time.Second

// inquiry is a query that the server sends to an agent while handling an admin's request.
type inquiry struct {
	query  *ztv1.ConfirmResponse
	answer chan *ztv1.ConfirmRequest // capacity 1
}

var (
	errAgentGone   = errors.New("its agent has just disconnected")
	errAgentBusy   = errors.New("its agent is busy")
	errAgentSilent = errors.New(xds.NoAgentReading)
)

func noReading(why string) *ztv1.ProxyReading { return &ztv1.ProxyReading{Error: why} }

// Read implements api.Proxies. The server to which the proxy is connected queries the proxy's agent.
func (t *Tracker) Read(ctx context.Context, instance string, clusters []string) *ztv1.ProxyReading {
	h, _ := t.Status(instance)
	if h == nil || h.Proxy.Server == t.cfg.Self {
		return t.ReadHere(ctx, instance, clusters)
	}
	ctx, cancel := context.WithTimeout(ctx, readingTimeout+time.Second) // the other server must time out first
	defer cancel()
	resp, err := cluster.AskOne(ctx, t.cfg.Cluster, t.cfg.Cluster.Addresses()[h.Proxy.Server], func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.GetReadingResponse, error) {
		return c.GetReading(ctx, &ztv1.GetReadingRequest{Instance: instance, Clusters: clusters})
	})
	switch {
	case status.Code(err) == codes.Unimplemented:
		return noReading("it is connected to server " + h.Proxy.Server + ", whose version is too old to query the agent")
	case err != nil || resp.Reading == nil:
		return noReading("it is connected to server " + h.Proxy.Server + ", which does not respond")
	}
	return resp.Reading
}

// ReadHere implements api.Proxies.
func (t *Tracker) ReadHere(ctx context.Context, instance string, clusters []string) *ztv1.ProxyReading {
	ctx, cancel := context.WithTimeout(ctx, readingTimeout)
	defer cancel()
	t.mu.Lock()
	c := t.agents[instance]
	t.mu.Unlock()
	if c == nil {
		return noReading("it has no connected agent")
	}
	answer, err := c.inquire(ctx, &ztv1.ConfirmResponse{Clusters: clusters})
	switch {
	case errors.Is(err, errAgentSilent):
		return &ztv1.ProxyReading{Error: err.Error(), Failure: ztv1.ReadingFailure_READING_FAILURE_AGENT_UNRESPONSIVE}
	case err != nil:
		return noReading(err.Error())
	}
	return readingOf(answer, clusters)
}

// readingOf extracts the proxy state from an agent's response, keeping only the requested Envoy clusters. If
// the agent is too old to report the proxy state, the result contains only an explanation.
func readingOf(answer *ztv1.ConfirmRequest, clusters []string) *ztv1.ProxyReading {
	reading := answer.Reading
	if reading == nil {
		return noReading("its agent is too old to report the proxy's state")
	}
	reading.Clusters = slices.DeleteFunc(reading.Clusters, func(x *ztv1.ClusterReading) bool { return !slices.Contains(clusters, x.GetName()) })
	return reading
}

// inquire passes a query to the goroutine that handles the agent's stream, and returns the agent's response.
func (c *agentCall) inquire(ctx context.Context, query *ztv1.ConfirmResponse) (*ztv1.ConfirmRequest, error) {
	q, began := &inquiry{query: query, answer: make(chan *ztv1.ConfirmRequest, 1)}, time.Now()
	// An agent counts as silent only if a single query has been pending for nearly all of the time.
	timedOut := func() error {
		if asked := c.asked.Load(); asked != nil && time.Since(*asked) > time.Since(began)*9/10 {
			return errAgentSilent
		}
		return errAgentBusy
	}
	select {
	case c.inquiries <- q:
	case <-c.ended:
		return nil, errAgentGone
	case <-ctx.Done():
		return nil, timedOut()
	}
	select {
	case answer := <-q.answer:
		return answer, nil
	case <-c.ended:
		return nil, errAgentGone
	case <-ctx.Done():
		return nil, timedOut()
	}
}

// inquireAllTimeout is how long a server waits for responses when it queries all of its agents. When server A
// asks server B to run such a query, A waits one second longer than this timeout for B's result.
const inquireAllTimeout = 2 * time.Second

// inquireAll queries, in parallel, all agents that are connected to this server. It calls the callback once
// per agent, one call at a time.
func (t *Tracker) inquireAll(ctx context.Context, query *ztv1.ConfirmResponse, each func(instance string, answer *ztv1.ConfirmRequest, err error)) {
	ctx, cancel := context.WithTimeout(ctx, inquireAllTimeout)
	defer cancel()
	t.mu.Lock()
	agents := maps.Clone(t.agents)
	t.mu.Unlock()
	var wg sync.WaitGroup
	var mu sync.Mutex // serializes calls to the callback
	for instance, c := range agents {
		wg.Go(func() {
			answer, err := c.inquire(ctx, query)
			mu.Lock()
			defer mu.Unlock()
			each(instance, answer, err)
		})
	}
	wg.Wait()
}

// Limits on the reports of applications that the servers keep for one instance.
const (
	maxApplicationReports = 20
	maxApplicationBytes   = 512
)

func boundedReports(all []*ztv1.ApplicationReport) []*ztv1.ApplicationReport {
	all = slices.DeleteFunc(all, func(r *ztv1.ApplicationReport) bool { return proto.Size(r) > maxApplicationBytes })
	return slices.Clone(all[:min(len(all), maxApplicationReports)])
}

// maxLookupBytes limits the lookups that the servers keep for one instance. It suffices for about 1,000 hosts.
const maxLookupBytes = 64 << 10

func boundedLookups(all []*ztv1.HostLookup) (out []*ztv1.HostLookup) {
	const overhead = 8 // keeps empty entries from being free
	size := 0
	for _, l := range all {
		if size += proto.Size(l) + overhead; size > maxLookupBytes {
			break
		}
		out = append(out, l)
	}
	return out
}

// affectsStatus reports whether a report lists any applications or hosts, which appear in a HeldProxy. The report may be nil.
func affectsStatus(r *ztv1.ListeningReport) bool {
	return len(r.GetApplications())+len(r.GetHosts()) > 0 || r.GetDrains() != nil
}

// reportOf returns the latest report of an instance's agent, or nil. The report must not be modified.
func (t *Tracker) reportOf(instance string) *ztv1.ListeningReport {
	t.mu.Lock()
	defer t.mu.Unlock()
	if c := t.agents[instance]; c != nil {
		return c.report.Load()
	}
	return nil
}

// applicationsChanged invalidates the status of an instance's proxy, and sends the new status to the other servers.
func (t *Tracker) applicationsChanged(instance string) {
	t.mu.Lock()
	if p := t.local[instance]; p != nil && !p.proxyless {
		p.changes++
		p.status = nil
		for w := range t.watchers {
			w.changed[instance] = struct{}{}
		}
	}
	t.mu.Unlock()
	t.cfg.Cluster.Changed.Send()
}
