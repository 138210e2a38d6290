// Package pod has what the webhook and the agent in a pod agree on, and answers the kubelet's probes.
//
// The kubelet has no identity, and its address is no proof: whoever calls a node port comes from the same one. So it
// reaches only the agent, which asks the application exactly what the pod's probes say, and passes on only whether it
// was satisfied.
package pod

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	// InjectedKey is a label and an annotation of every pod with a sidecar. People select by the label, and the CNI
	// plugin is only shown annotations.
	InjectedKey = "ztmesh.dev/sidecar"
	// User is the Unix user of agent and Envoy.
	User = 2100
	// Notice is how long a pod serves on when it is deleted, so that its callers learn it.
	Notice = 2 * time.Second

	ProbePort  = 15020
	ReadyPath  = "/ready"   // answers whether the Envoy serves, whatever the servers do
	ProbesPath = "/probes/" // followed by a key of Probes
)

// Probes are those of a pod's containers, by name.
type Probes map[string]Probe

// Probe is a question to an application.
type Probe struct {
	Protocol string      `json:"protocol"` // http, https, tcp or grpc
	Port     int         `json:"port"`
	Path     string      `json:"path,omitempty"` // for grpc, the service
	Header   http.Header `json:"header,omitempty"`
}

// Handler returns what serves ProbePort in a pod with an address.
func (all Probes) Handler(address string, ready func(context.Context) bool, failed func(probe string, err error)) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET "+ReadyPath, func(w http.ResponseWriter, r *http.Request) {
		if !ready(r.Context()) {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("GET "+ProbesPath+"{name...}", func(w http.ResponseWriter, r *http.Request) {
		name := r.PathValue("name")
		if p, ok := all[name]; !ok {
			w.WriteHeader(http.StatusNotFound)
		} else if err := p.ask(r.Context(), address); err != nil { // until the kubelet hangs up
			failed(name, err)
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	return mux
}

// ask returns an error where the kubelet would. It calls loopback, as the Envoy does: an application that does not
// listen there must not become ready.
func (p Probe) ask(ctx context.Context, address string) error {
	target := net.JoinHostPort("127.0.0.1", strconv.Itoa(p.Port))
	switch p.Protocol {
	case "grpc":
		return p.askGRPC(ctx, target)
	case "tcp":
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", target)
		if err != nil {
			return err
		}
		return conn.Close()
	}
	return p.askHTTP(ctx, target, net.JoinHostPort(address, strconv.Itoa(p.Port)))
}

func (p Probe) askGRPC(ctx context.Context, target string) error {
	conn, err := grpc.NewClient("passthrough:///"+target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{Service: p.Path})
	if err == nil && resp.Status != healthv1.HealthCheckResponse_SERVING {
		err = fmt.Errorf("the application answers %s", resp.Status)
	}
	return err
}

// askHTTP does what the kubelet does: it verifies no certificate, and follows redirects within the application.
func (p Probe) askHTTP(ctx context.Context, target, host string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.Protocol+"://"+host+"/"+strings.TrimPrefix(p.Path, "/"), nil)
	if err != nil {
		return err
	}
	req.Host, req.Header = cmp.Or(p.Header.Get("Host"), host), http.Header{"User-Agent": {"kube-probe/ztmesh"}, "Accept": {"*/*"}}
	maps.Copy(req.Header, p.Header)
	client := &http.Client{
		Transport: &http.Transport{
			DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, "tcp", target)
			},
		},
		CheckRedirect: func(next *http.Request, via []*http.Request) error {
			if next.URL.Host != host {
				return http.ErrUseLastResponse
			} else if len(via) >= 10 {
				return errors.New("the application redirects in a circle")
			}
			return nil
		},
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode < 200 || resp.StatusCode >= 400 {
		return fmt.Errorf("the application answers %s", resp.Status)
	}
	return nil
}
