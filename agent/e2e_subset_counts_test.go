package agent_test

import (
	"fmt"
	"maps"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestSubsetCounts sends requests from a workload and through a gateway to the stable version, to a canary that fails some
// of them, and to a subset without instances.
func TestSubsetCounts(t *testing.T) {
	t.Parallel()
	const rules = "rules: [{paths: [/canary/**], to: [{service: wiki, subset: canary}]}, {paths: [/dead/**], to: [{service: wiki, subset: dead}]}, {to: [{service: wiki}]}]"
	subset := ""
	w := edgetest.New(t, edgetest.Config{
		Agent: func(c *agent.Config) { c.Subset = subset },
		App: func(w http.ResponseWriter, r *http.Request) {
			if strings.HasSuffix(r.URL.Path, "/fail") {
				w.WriteHeader(http.StatusInternalServerError)
			}
			fmt.Fprint(w, "ok")
		},
		Documents: map[string]string{
			"Workload wiki/web":      "{}",
			"Grant wiki/web":         "{from: {workloads: [web]}, to: {services: [wiki], ports: [http]}}",
			"Grant wiki/staff":       "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http]}}",
			"EdgeRoute wiki/wiki":    "{gateways: [edge/public], hosts: [wiki.corp.example], " + rules + "}",
			"ServiceRoute wiki/wiki": "{service: wiki, " + rules + "}",
		},
	})
	subset = "canary"
	canary := w.Run(edgetest.Workload)
	subset = ""
	web := w.Run("wiki/web")
	w.Start(1)

	// The callers' proxies may fail requests while they start, so the test ignores undelivered requests to running instances.
	want := map[string]uint64{}
	for caller, get := range map[string]func(path string) string{
		"edge/public": func(path string) string { return fmt.Sprint(w.Get(edgetest.WikiURL + path).Status) },
		"wiki/web": func(path string) string {
			req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+web.Config.EgressAddress+":15001"+path, nil))(t)
			req.Host = "wiki.wiki.mesh"
			resp, err := http.DefaultClient.Do(req)
			if err != nil {
				return err.Error()
			}
			resp.Body.Close()
			return fmt.Sprint(resp.StatusCode)
		},
	} {
		for _, c := range []struct {
			path, status, row string
			count             uint64
		}{{"/", "200", " succeeded", 7}, {"/canary/", "200", "canary succeeded", 3}, {"/canary/fail", "500", "canary failed", 2}, {"/dead/", "503", "dead undelivered", 4}} {
			for range c.count {
				w.Until(caller+" gets status "+c.status+" for "+c.path, func() bool { return get(c.path) == c.status })
			}
			want[caller+" "+c.row] = c.count
		}
	}
	want["edge/public  succeeded"]++ // the request of w.Start

	var got map[string]uint64
	defer func() { t.Logf("got the counts %v, want %v", got, want) }()
	for _, a := range []*edgetest.Agent{web, w.Gateways[0], canary, w.Callee} {
		a.Stop() // reports the last counts at once
	}
	w.Until("the servers have the counts", poll.Paced(func() bool {
		resp, _ := w.Admin().GetTraffic(t.Context(), &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{
			Window: durationpb.New(10 * time.Minute), Service: edgetest.Workload,
			GroupBy: []ztv1.TrafficLabel{ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER, ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT, ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET},
		}})
		got = map[string]uint64{}
		for _, r := range resp.GetRows() {
			if row := r.Caller + " " + r.Subset; r.Grant != "" { // only the callee knows the grant
				got[row+" succeeded"], got[row+" failed"] = r.Counts.Succeeded, r.Counts.ServerErrors
			} else if r.Subset == "dead" {
				got[row+" undelivered"] = r.Counts.ServerErrors
			}
		}
		maps.DeleteFunc(got, func(_ string, n uint64) bool { return n == 0 })
		return maps.Equal(got, want)
	}))
}
