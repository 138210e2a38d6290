package traffic_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestCachedResolver compares a CachedResolver with its Resolver on a log in which each line differs from the previous
// line in one field.
func TestCachedResolver(t *testing.T) {
	choices := [][]string{
		{`"method":"GET","path":"/a"`, `"method":"PUT","path":"/b","status":403`, `"method":"GET","path":"/c","upgrade":"websocket"`, `"x":1`},
		{`"caller":"spiffe://shop.example/ns/shop/sa/web"`, `"caller":"spiffe://cluster.local/ns/shop/sa/orders"`, `"caller":"spiffe://other/a"`, `"caller":null`},
		{`"peer":"10.1.0.1:1"`, `"peer":"10.2.0.1:1"`, `"peer":null`},
		{`"authority":"admin.orders.shop.mesh"`, `"authority":"orders.example.com"`, `"authority":"orders-api:8080"`, `"authority":null`},
		{`"upstream_cluster":"inbound|9090||"`, `"upstream_cluster":"outbound|9090||orders.shop.svc"`, `"upstream_cluster":"svc/shop/orders/sql"`, `"upstream_cluster":null`},
		{`"listener":"in/http"`, `"listener":"in/admin/plaintext"`, `"listener":"out/http"`, `"listener":null`},
		{`"upstream_host":"10.0.0.1:5432"`, `"downstream_local_address":"10.0.0.1:8080"`, `"sni":"orders.shop.mesh"`, `"y":1`},
	}
	random, fields := rand.New(rand.NewPCG(trial.Seed(t), 2)), make([]string, len(choices))
	for i, c := range choices {
		fields[i] = c[0]
	}
	var log strings.Builder
	for range 20_000 {
		i := random.IntN(len(choices))
		fields[i] = choices[i][random.IntN(len(choices[i]))]
		fmt.Fprintf(&log, "{\"log\":\"ztmesh.access.http\",%s}\n", strings.Join(fields, ","))
	}
	withoutCallers := resolver(t)
	withoutCallers.Callers = nil
	for _, plain := range []*traffic.Resolver{resolver(t), withoutCallers} {
		cached, resolved := plain.Cached(), 0
		err := traffic.Read(strings.NewReader(log.String()), func(e traffic.Entry, _ int) error {
			want, wantErr := plain.Resolve(e)
			got, err := cached.Resolve(&e)
			if fmt.Sprint(err) != fmt.Sprint(wantErr) || err == nil && got != want {
				return fmt.Errorf("%+v\n got %+v, %v\nwant %+v, %v", e, got, err, want, wantErr)
			}
			if err == nil {
				resolved++
			}
			return nil
		}, func(line int, cause error) { t.Errorf("line %d: %v", line, cause) })
		if err != nil || resolved < 2000 {
			t.Errorf("resolved %d entries: %v", resolved, err)
		}
	}
}
