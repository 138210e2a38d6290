package envoyproc

import (
	"context"
	"encoding/json"
	"net"
	"net/url"
	"regexp"
	"strconv"

	"github.com/ztmesh/ztmesh/xds"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxHosts limits how many hosts of a cluster are reported.
const maxHosts = 20

// Hosts returns a cluster's hosts and their health as reported by Envoy.
func (c *Admin) Hosts(ctx context.Context, cluster string) ([]*ztv1.HostReading, error) {
	body, err := c.Get(ctx, "/clusters?format=json&filter="+url.QueryEscape("^"+regexp.QuoteMeta(cluster)+"$"))
	if err != nil {
		return nil, err
	}
	var response struct {
		Clusters []struct {
			Hosts []hostStatus `json:"host_statuses"`
		} `json:"cluster_statuses"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, err
	}
	var out []*ztv1.HostReading
	for _, cluster := range response.Clusters {
		for _, h := range cluster.Hosts[:min(len(cluster.Hosts), maxHosts-len(out))] {
			out = append(out, h.reading())
		}
	}
	return out, nil
}

// hostStatus is a subset of envoy.admin.v3.HostStatus.
type hostStatus struct {
	Address struct {
		Socket struct {
			Address string `json:"address"`
			Port    uint16 `json:"port_value"`
		} `json:"socket_address"`
		Pipe struct {
			Path string `json:"path"`
		} `json:"pipe"`
		Internal struct {
			ID string `json:"endpoint_id"`
		} `json:"envoy_internal_address"`
	} `json:"address"`
	Stats []struct {
		Name  string `json:"name"`
		Value string `json:"value"` // a 64-bit integer; omitted if 0
	} `json:"stats"`
	Health struct {
		Unhealthy bool `json:"failed_active_health_check"`
		Ejected   bool `json:"failed_outlier_check"`
	} `json:"health_status"`
}

func (h *hostStatus) reading() *ztv1.HostReading {
	out := &ztv1.HostReading{Address: h.Address.Pipe.Path, Unhealthy: h.Health.Unhealthy, Ejected: h.Health.Ejected}
	if s := h.Address.Socket; s.Address != "" {
		out.Address = net.JoinHostPort(s.Address, strconv.Itoa(int(s.Port)))
	}
	if _, _, _, tunnel := xds.ReadTunnelName(h.Address.Internal.ID); tunnel {
		out.Address = h.Address.Internal.ID
	}
	var unreachable, started, succeeded, active uint64
	for _, s := range h.Stats {
		n, _ := strconv.ParseUint(s.Value, 10, 64) // an omitted value is 0
		switch s.Name {
		case "rq_success":
			out.Requests += n
			succeeded = n
		case "rq_error":
			out.Requests += n
			out.Errors = n
		case "cx_connect_fail":
			unreachable = n
		case "rq_total":
			started = n
		case "rq_active":
			active = n
		}
	}
	out.Unsuccessful = started - min(started, succeeded+active) // an open stream can be both successful and active
	out.Waiting = min(active, started-min(started, out.Requests))
	// Omit the requests that failed to connect, because the application may have recovered since then.
	unreachable = min(unreachable, out.Errors)
	out.Requests, out.Errors = out.Requests-unreachable, out.Errors-unreachable
	return out
}
